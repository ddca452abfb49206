#!/usr/bin/env python3
"""Measures replication between two sites on this machine: `replication.py PATH-OF-WEFT [PART...]`, as root.

Reports only, with no thresholds. docs/performance.md has the method.
"""

import contextlib
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from link import Link, Namespace
from sites import Site, write

MIB = 1 << 20
BLOCK = 4096
# Each volume has 2 GiB, and this much data.
DATA_BYTES = {"small": 128 * MIB, "large": 1280 * MIB}
SCATTERED_BLOCKS = 16384
REPETITIONS = 3
# A source takes one point in three seconds, and a cycle would otherwise include the wait.
POINT_GAP_SECONDS = 4
# Large packets keep the relay's share of the processors small.
LARGE_MTU = 65000
# With a delay, packets as large as TCP's first receive window can keep that window from growing for many seconds.
DELAYED_MTU = 9000


class Bench:
    def __init__(self, program: Path, directory: Path, stack: contextlib.ExitStack) -> None:
        namespaces = [Namespace("10.93.0.1"), Namespace("10.93.0.2")]
        self.link = Link(*namespaces)
        self.link.set_mtu(LARGE_MTU)
        self.north = Site(program, directory / "north", namespaces[0], None)
        stack.callback(self.north.stop)
        self.devices = {}
        for volume, data_bytes in DATA_BYTES.items():
            self.north.insist("volume", "create", volume, "--size", "2GiB", "--ec", "2+1")
            self.devices[volume] = stack.enter_context(self.north.device(volume))
            subprocess.run(["blkdiscard", "--force", self.devices[volume]], check=True, capture_output=True)
            write(self.devices[volume], range(0, data_bytes, MIB), MIB)
        credential = directory / "north.pem"
        volumes = ",".join(DATA_BYTES)
        self.north.weft("credential", "create", "s", "--role", "replication", "--volume", volumes, "--out", credential)
        peer = {"name": "north", "cluster": [self.north.control], "credential_file": str(credential)}
        self.south = Site(program, directory / "south", namespaces[1], peer)
        stack.callback(self.south.stop)
        for volume in DATA_BYTES:
            self.south.insist("replication", "create", volume, "--peer", "north", "--every", "7d", "--ec", "2+1")
            self.cycle(volume)

    def cycle(self, volume: str, *options: str) -> float:
        """Runs a cycle, and returns its seconds."""
        time.sleep(POINT_GAP_SECONDS)
        started = time.monotonic()
        self.south.weft("replication", "sync", volume, "--wait", "--timeout", "30m", *options)
        return time.monotonic() - started

    def traffic(self) -> None:
        self.link.set_mtu(1500)
        blocks = random.Random(1).sample(range(DATA_BYTES["large"] // BLOCK), SCATTERED_BLOCKS)
        write(self.devices["large"], (block * BLOCK for block in blocks), BLOCK)
        before = self.link.bytes
        self.cycle("large")
        ratio = (self.link.bytes - before) / (SCATTERED_BLOCKS * BLOCK)
        print(f"bytes on the link / changed bytes, for scattered writes: {ratio:.3f}")
        self.link.set_mtu(LARGE_MTU)

    def delay(self) -> None:
        # The keys are the round trip in ms, and the limit of the TCP buffers in MiB. The last key removes the delay.
        rates: dict[tuple[int, int], list[int]] = {(50, 4): [], (50, 32): [], (0, 4): []}
        for _ in range(REPETITIONS):
            for (round_trip_ms, buffer_mib), measured in rates.items():
                self.link.round_trip = round_trip_ms / 1000
                self.link.set_mtu(DELAYED_MTU if round_trip_ms else LARGE_MTU)
                for end in self.link.ends:
                    end.limit_tcp_buffers(buffer_mib * MIB)
                measured.append(round(DATA_BYTES["large"] / MIB / self.cycle("large", "--full")))
        for (round_trip_ms, buffer_mib), measured in rates.items():
            print(f"MiB/s of a full copy at {round_trip_ms} ms, with TCP buffers of {buffer_mib} MiB: {measured}")

    def memory(self) -> None:
        for volume in DATA_BYTES:
            before = self.south.memory_bytes()
            copy = threading.Thread(target=self.cycle, args=(volume, "--full"))
            copy.start()
            peak = before
            while copy.is_alive():
                peak = max(peak, self.south.memory_bytes())
                time.sleep(0.02)
            print(f"MiB of the runner's agent: {before // MIB} before a full copy of {volume}, at most {peak // MIB}")

    @contextlib.contextmanager
    def copying(self, limit: str) -> Iterator[None]:
        """Keeps full copies of the large volume running."""
        self.south.weft("replication", "set", "large", "--max-bandwidth", limit)
        stopping = threading.Event()

        def request() -> None:
            while not stopping.is_set():
                self.south.weft("replication", "sync", "large", "--full", "--wait", "--timeout", "30m")

        requester = threading.Thread(target=request)
        requester.start()
        time.sleep(2)
        try:
            yield
        finally:
            stopping.set()
            self.south.weft("replication", "set", "large", "--max-bandwidth", "0")
            requester.join()

    def host_rates(self) -> list[float]:
        return [row["iops"] for row in self.north.weft("bench", "volume", "host", "--overwrite", "--quick")["rows"]]

    def hosts(self) -> None:
        self.north.weft("volume", "create", "host", "--size", "256MiB", "--ec", "2+1")
        self.host_rates()
        for limit in ("12MiB/s", "0"):
            ratios = []
            for _ in range(REPETITIONS):
                alone = self.host_rates()
                with self.copying(limit):
                    beside = self.host_rates()
                ratios.append(statistics.geometric_mean(new / old for new, old in zip(beside, alone, strict=True)))
            print(f"hosts' rate during a cycle / without, limit {limit}:", *(f"{ratio:.2f}" for ratio in ratios))
        self.north.weft("volume", "delete", "host", "--force")

    def empty(self) -> None:
        """Leaves both volumes without data."""
        for volume, data_bytes in DATA_BYTES.items():
            idle = [f"{self.cycle(volume):.2f}" for _ in range(REPETITIONS)]
            subprocess.run(["blkdiscard", "--force", self.devices[volume]], check=True, capture_output=True)
            trimmed = self.cycle(volume)
            print(
                f"seconds of a cycle with {data_bytes // MIB} MiB: {idle} without changes, {trimmed:.2f} after a TRIM"
            )


def main() -> None:
    parts = ["traffic", "delay", "memory", "hosts", "empty"]
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(parts):
        sys.exit(f"usage: replication.py PATH-OF-WEFT [{'|'.join(parts)}]...")
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        bench = Bench(Path(sys.argv[1]).resolve(), Path(directory), stack)
        for part in parts:
            if part in (sys.argv[2:] or parts):
                getattr(bench, part)()
                sys.stdout.flush()


if __name__ == "__main__":
    main()
