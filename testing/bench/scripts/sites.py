"""A secure cluster of one agent with three drive files, in a network namespace."""

import contextlib
import json
import mmap
import os
import re
import subprocess
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from link import Namespace

DRIVE_BYTES = 6 << 30


class Site:
    def __init__(self, program: Path, directory: Path, namespace: Namespace, peer: dict[str, Any] | None) -> None:
        self.program = program
        self.directory = directory
        self.namespace = namespace
        self.control = f"{namespace.address}:7420"
        self.environment = {**os.environ, "XDG_CONFIG_HOME": str(directory), "WEFT_CLUSTER": self.control}
        directory.mkdir()
        setup = ["setup", "--no-start", "--name", directory.name, "--address", namespace.address]
        for number in range(3):
            drive = directory / f"drive{number}"
            drive.touch()
            os.truncate(drive, DRIVE_BYTES)
            setup += ["--drive", str(drive)]
        config = directory / "agent.toml"
        settings = json.dumps({"peer": [peer]} if peer else {})
        self.weft(*setup, "--config", config, "--data-dir", directory / "data", "--settings", settings)
        with open(directory / "log", "w") as log:
            agent = [*namespace.prefix, str(program), "agent", "--exit-with-stdin", "--config", str(config)]
            self.agent = subprocess.Popen(agent, stdin=subprocess.PIPE, stderr=log)
        self.insist("init", "--name", directory.name, "--agent", self.control, "--voters", 1, "--secure")
        while self.weft("status")["drives_online"] < 3:
            time.sleep(0.2)

    def stop(self) -> None:
        self.agent.kill()
        self.agent.communicate()

    def weft(self, *arguments: object) -> Any:
        command = [*self.namespace.prefix, str(self.program), "--json", *map(str, arguments)]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"weft {arguments}: {done.stderr}")
        return json.loads(done.stdout)

    def insist(self, *arguments: object) -> Any:
        for _ in range(100):
            with contextlib.suppress(RuntimeError):
                return self.weft(*arguments)
            time.sleep(0.2)
        return self.weft(*arguments)

    def memory_bytes(self) -> int:
        """Returns the agent's resident memory."""
        status = Path(f"/proc/{self.agent.pid}/status").read_text()
        return int(re.findall(r"VmRSS:\s+(\d+)", status)[0]) << 10

    @contextlib.contextmanager
    def device(self, volume: str) -> Iterator[str]:
        """Yields a block device of the volume. `weft volume mount` provides the device, whose file system is unused."""
        mount = self.directory / "mount"
        arguments = [volume, mount, "--attach", "fuse", "--state-dir", self.directory / "host"]
        self.weft("volume", "mount", "--mkfs", "ext4", *arguments)
        try:
            device = subprocess.check_output(["findmnt", "--noheadings", "--output", "SOURCE", mount], text=True)
            subprocess.run(["umount", mount], check=True)
            yield device.strip()
        finally:
            self.weft("volume", "unmount", "--force", *arguments)


def write(device: str, offsets: Iterable[int], length: int) -> None:
    """Writes random bytes at each offset."""
    descriptor = os.open(device, os.O_WRONLY | os.O_DIRECT)
    with mmap.mmap(-1, length) as buffer:
        for offset in offsets:
            buffer[:] = os.urandom(length)
            os.pwrite(descriptor, buffer, offset)
    os.close(descriptor)
