"""Hosts that write a file on a mounted volume, and compare every read with what they were told is written."""

import hashlib
import mmap
import os
import random
import threading
import time

from conftest import run, wait_until

BLOCK = 4096
BLOCKS = 8192
EXTENT_MAX = 32
# The contents with numbers below this recur, within and across volumes.
COMMON = 2000


def contents(number):
    """Half of each block can be compressed."""
    return hashlib.shake_128(str(number).encode()).digest(BLOCK // 2).ljust(BLOCK, b"w")


class Mount:
    """A volume that `weft volume mount` has mounted by FUSE."""

    def __init__(self, site, volume):
        self.site = site
        self.volume = volume
        self.directory = site.directory / "mnt" / volume
        self.arguments = [volume, self.directory, "--attach", "fuse", "--state-dir", site.directory / "host"]
        self.mount()
        site.cleanup.callback(site.attempt, "volume", "unmount", "--force", *self.arguments)

    def mount(self):
        self.site.weft("volume", "mount", "--mkfs", "ext4", *self.arguments)

    def unmount(self):
        """Checks the file system too."""
        device = run("findmnt", "--noheadings", "--output", "SOURCE", self.directory).stdout.strip()
        run("umount", self.directory)
        run("e2fsck", "-fn", device)
        self.site.weft("volume", "unmount", *self.arguments)

    def compare(self, model):
        descriptor = os.open(self.directory / "data", os.O_RDONLY | os.O_DIRECT)
        try:
            for first in range(0, BLOCKS, 256):
                compare_extent(descriptor, model, first, 256)
        finally:
            os.close(descriptor)


def compare_extent(descriptor, model, first, count):
    with mmap.mmap(-1, count * BLOCK) as buffer:
        assert os.preadv(descriptor, [buffer], first * BLOCK) == len(buffer)
        for block in range(first, first + count):
            assert buffer.read(BLOCK) == contents(model[block]), f"block {block} has wrong contents"


class Load:
    """Reads and writes on a thread of its own. `model` has the number of each block's contents."""

    def __init__(self, site, volume, seed):
        self.mount = Mount(site, volume)
        self.random = random.Random(f"{volume} {seed}")
        self.model = [0] * BLOCKS
        self.operations = 0
        self.longest_pause = 0.0
        self.error = None
        self.stopping = threading.Event()
        self.thread = None
        site.cleanup.callback(self.abandon)
        descriptor = self.open()
        for first in range(0, BLOCKS, 256):
            self.write(descriptor, first, 256)
        os.close(descriptor)
        self.start()

    def open(self):
        return os.open(self.mount.directory / "data", os.O_RDWR | os.O_CREAT | os.O_DIRECT | os.O_DSYNC)

    def write(self, descriptor, first, count):
        limit = self.random.choice([COMMON, 1 << 60])
        numbers = [self.random.randrange(limit) for _ in range(count)]
        with mmap.mmap(-1, count * BLOCK) as buffer:
            buffer.write(b"".join(map(contents, numbers)))
            assert os.pwritev(descriptor, [buffer], first * BLOCK) == len(buffer)
        self.model[first : first + count] = numbers

    def work(self, descriptor):
        try:
            while not self.stopping.wait(0.03):
                count = self.random.choice([1, 1, 2, self.random.randint(1, EXTENT_MAX)])
                first = self.random.randrange(BLOCKS - count + 1)
                started = time.monotonic()
                if self.random.random() < 0.4:
                    self.write(descriptor, first, count)
                else:
                    compare_extent(descriptor, self.model, first, count)
                self.longest_pause = max(self.longest_pause, time.monotonic() - started)
                self.operations += 1
        except (AssertionError, OSError) as error:
            self.error = error
        finally:
            os.close(descriptor)

    def start(self):
        self.stopping.clear()
        self.thread = threading.Thread(target=self.work, args=[self.open()], daemon=True)
        self.thread.start()

    def stop(self):
        self.stopping.set()
        wait_until(lambda: not self.thread.is_alive())
        assert not self.error, f"volume {self.mount.volume}: {self.error!r}"

    def abandon(self):
        """Closes the file after a failure of the story, so that the volume can be unmounted."""
        self.stopping.set()
        if self.thread:
            self.thread.join(60)

    def check(self):
        """Waits for further operations, and then reads everything."""
        goal = self.operations + 20
        wait_until(lambda: self.error or self.operations >= goal, 300)
        self.stop()
        self.mount.compare(self.model)
        self.start()

    def take_longest_pause(self):
        pause = self.longest_pause
        self.longest_pause = 0.0
        return pause
