#!/usr/bin/env python3
"""Measures a share beside a plain NFS-Ganesha: `shares.py PATH-OF-WEFT PATH-OF-GANESHA`, as root.

Reports only, with no thresholds. docs/performance.md has the method.
"""

import contextlib
import itertools
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from link import Namespace
from nfs import Connection
from sites import Site

MIB = 1 << 20
OWN_ADDRESS = "192.0.2.1"
SHARE = ("192.0.2.50", 2049)
PLAIN = (OWN_ADDRESS, 2050)
CONNECTIONS = 4
ROUNDS = 7
FILE_MIB = (16, 256)
DATA = os.urandom(MIB)
SOURCE_PORTS = itertools.count(600)

PLAIN_CONFIG = """
NFS_CORE_PARAM {{
  Protocols = 4; Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; Allow_Set_Io_Flusher_Fail = true;
  Bind_Addr = {address}; NFS_Port = {port}; Plugins_Dir = "{plugins}";
}}
NFSv4 {{ Graceless = true; RecoveryRoot = "{records}"; UseGetpwnam = true; }}
NFS_KRB5 {{ Active_krb5 = false; }}
GRPC {{ Grpc_Enable = false; }}
EXPORT {{
  Export_Id = 1; Path = "{data}"; Pseudo = "/"; FSAL {{ Name = VFS; }} Access_Type = RW; Squash = No_Root_Squash;
}}
"""


class Export:
    """`data` is the exported directory, as the server sees it."""

    def __init__(self, endpoint: tuple[str, int], data: Path) -> None:
        self.data = data
        self.endpoint = endpoint
        self.connections: list[Connection] = []
        self.rates: dict[tuple[int, str], list[float]] = {}

    def each_mib(self, mib: int, step: Callable[[Connection, int], None]) -> None:
        offsets = iter(range(0, mib * MIB, MIB))

        def work(connection: Connection) -> None:
            for offset in offsets:
                step(connection, offset)

        with ThreadPoolExecutor(CONNECTIONS) as threads:
            list(threads.map(work, self.connections))

    def measure(self, name: str, mib: int) -> None:
        def read(connection: Connection, offset: int) -> None:
            if connection.read(name, offset, MIB)[-64:] != DATA[-64:]:
                raise OSError(f"{name} has other data at {offset}")

        file = self.data / name
        file.touch()
        # An idle connection's lease would end while the other server is measured.
        self.connections = [Connection(self.endpoint, (OWN_ADDRESS, next(SOURCE_PORTS))) for _ in range(CONNECTIONS)]
        started = time.monotonic()
        self.each_mib(mib, lambda connection, offset: connection.write(name, offset, DATA))
        self.connections[0].commit(name)
        self.rates.setdefault((mib, "write"), []).append(mib / (time.monotonic() - started))
        with open(file) as cached:
            os.posix_fadvise(cached.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        started = time.monotonic()
        self.each_mib(mib, read)
        self.rates.setdefault((mib, "read"), []).append(mib / (time.monotonic() - started))
        os.truncate(file, 0)


def start(stack: contextlib.ExitStack, log: Path, *command: object) -> int:
    output = stack.enter_context(log.open("w"))
    process = stack.enter_context(subprocess.Popen(list(map(str, command)), stdout=output, stderr=output))
    stack.callback(process.terminate)
    return process.pid


def memory_mib(pid: object) -> float:
    return int(re.findall(r"Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())[0]) / 1024


def start_share(stack: contextlib.ExitStack, site: Site, ganesha: Path) -> Export:
    state = site.directory / "shares"
    options = ["--config", site.directory / "agent.toml", "--ganesha", ganesha, "--state-dir", state]
    service = start(stack, site.directory / "service.log", site.program, "share", "serve", "--attach=fuse", *options)
    access = ["--address", SHARE[0], "--allow", OWN_ADDRESS, "--trust-root"]
    site.insist("share", "create", "share", "--size=2GiB", "--ec=2+1", *access)
    stack.callback(site.weft, "share", "delete", "share", "--force")
    time.sleep(5)
    (pid_file,) = Path(f"/proc/{service}/root{state}").glob("*/ganesha.pid")
    print(f"idle NFS-Ganesha: {memory_mib(pid_file.read_text().strip()):.0f} MiB")
    print(f"idle share service: {memory_mib(service):.0f} MiB", flush=True)
    return Export(SHARE, pid_file.parent / "mount/data")


def start_plain(stack: contextlib.ExitStack, site: Site, ganesha: Path) -> Export:
    data = site.directory / "plain"
    mount = ["plain", data, "--attach=fuse", "--state-dir", site.directory / "host"]
    site.weft("volume", "create", "plain", "--size=2GiB", "--ec=2+1")
    site.weft("volume", "mount", "--mkfs=xfs", *mount)
    stack.callback(site.weft, "volume", "unmount", "--force", *mount)
    config = site.directory / "plain.conf"
    places = {"plugins": ganesha.with_name("plugins"), "records": site.directory, "data": data}
    config.write_text(PLAIN_CONFIG.format(address=PLAIN[0], port=PLAIN[1], **places))
    options = ["-F", "-L", "STDERR", "-f", config, "-p", site.directory / "plain.pid"]
    start(stack, site.directory / "plain.log", "env", "DBUS_SYSTEM_BUS_ADDRESS=unix:path=/dev/null", ganesha, *options)
    time.sleep(5)
    return Export(PLAIN, data)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit("usage: shares.py PATH-OF-WEFT PATH-OF-GANESHA")
    program, ganesha = (Path(word).resolve() for word in sys.argv[1:])
    namespace = Namespace(OWN_ADDRESS)
    namespace.enter()
    namespace.ip("link add eth0 up type veth peer eth1")
    namespace.ip("link set eth1 up")
    namespace.ip(f"address add {OWN_ADDRESS}/24 dev eth0")
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        site = Site(program, Path(name) / "site", namespace, None)
        stack.callback(site.stop)
        share = start_share(stack, site, ganesha)
        plain = start_plain(stack, site, ganesha)
        for mib, number in itertools.product(FILE_MIB, range(ROUNDS)):
            for export in (share, plain) if number % 2 else (plain, share):
                export.measure(f"file-{mib}-{number}", mib)
    for (mib, kind), rates in share.rates.items():
        ratios = [rate / baseline for rate, baseline in zip(rates, plain.rates[mib, kind], strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{kind} of {mib} MiB: {statistics.median(rates):.0f} MiB/s, ratio to the plain server {ratio}")


if __name__ == "__main__":
    main()
