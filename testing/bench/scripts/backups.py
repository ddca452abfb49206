#!/usr/bin/env python3
"""Measures backups, restores and updates on this machine: `backups.py PATH-OF-WEFT [MIB...]`, as root.

Reports only, with no thresholds. docs/performance.md has the method.
"""

import contextlib
import filecmp
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

from link import Namespace
from sites import Site

MIB = 1 << 20
BLOCK = 4096
INCREMENTS = 30
CHANGED_SHARE = 0.01
REPETITIONS = 3


class Bench:
    def __init__(self, site: Site, directory: Path, mib: int) -> None:
        self.site = site
        self.directory = directory
        self.mib = mib
        self.volume = f"db{mib}"
        self.image = directory / "image.raw"
        self.repository = directory / f"backups{mib}"
        self.random = random.Random(mib)
        self.changed_blocks = round(CHANGED_SHARE * mib * MIB / BLOCK)

    def seconds(self, *arguments: object) -> float:
        started = time.monotonic()
        self.site.weft(*arguments)
        return time.monotonic() - started

    def report(self, what: str, values: list[float], unit: str = "s") -> None:
        spread = f"{min(values):.2f} to {max(values):.2f}"
        print(f"{self.mib} MiB, {what}: {statistics.median(values):.2f} {unit} ({spread})", flush=True)

    def back_up(self, name: str, *options: str) -> float:
        return self.seconds("backup", "create", self.volume, "--name", name, "-r", self.repository, *options)

    def repository_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.repository.rglob("*") if path.is_file())

    def change_image(self) -> None:
        with open(self.image, "r+b") as image:
            for block in self.random.sample(range(self.mib * MIB // BLOCK), self.changed_blocks):
                os.pwrite(image.fileno(), os.urandom(BLOCK), block * BLOCK)

    def store(self) -> None:
        self.image.write_bytes(os.urandom(self.mib * MIB))
        self.report("import", [self.seconds("volume", "import", self.image, self.volume, "--ec", "2+1")])
        self.report("first backup", [self.back_up("full", "--new-repository")])
        updates, increments, growths = [], [], []
        for number in range(1, INCREMENTS + 1):
            self.change_image()
            updates.append(self.seconds("volume", "import", self.image, self.volume, "--update"))
            before = self.repository_bytes()
            increments.append(self.back_up(f"increment{number}"))
            growths.append((self.repository_bytes() - before) / (self.changed_blocks * BLOCK))
        self.report("import --update", updates)
        self.report("increment", increments)
        self.report("stored bytes of an increment / changed bytes", growths, "times")

    def restore(self) -> None:
        exported = self.directory / "exported.raw"
        times: dict[str, list[float]] = {}
        for number in range(REPETITIONS):
            for name in ("full", f"increment{INCREMENTS}"):
                backup = f"{self.volume}@{name}"
                copy = f"{self.volume}-{name}-{number}"
                commands: dict[str, list[object]] = {
                    "restore": ["restore", backup, copy, "--ec", "2+1"],
                    "export": ["export", backup, exported, "--force"],
                    "restore --into": ["restore", backup, "--into", self.volume],
                }
                for label, command in commands.items():
                    seconds = self.seconds("backup", *command, "-r", self.repository)
                    times.setdefault(f"{label} of {name}", []).append(seconds)
                self.site.weft("volume", "delete", copy, "--force")
        if not filecmp.cmp(exported, self.image, shallow=False):
            sys.exit("the last increment differs from the image")
        for what, values in sorted(times.items()):
            self.report(what, values)


def main() -> None:
    if len(sys.argv) < 2 or not all(word.isdigit() for word in sys.argv[2:]):
        sys.exit("usage: backups.py PATH-OF-WEFT [MIB...]")
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        site = Site(Path(sys.argv[1]).resolve(), directory / "site", Namespace("127.0.0.1"), None)
        stack.callback(site.stop)
        for mib in map(int, sys.argv[2:] or ["16", "256"]):
            bench = Bench(site, directory, mib)
            bench.store()
            bench.restore()


if __name__ == "__main__":
    main()
