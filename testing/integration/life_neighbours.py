"""Workloads that take the CPU time, memory and disk that the cluster leaves, as in `chaos --scenario neighbours`."""

import os
import signal
import subprocess

BUSY = ":"
# Each round leaves 2 GiB for the agents and guests that the story starts meanwhile.
TOUCH_MEMORY = (
    "kib=$(awk '/MemAvailable/ { print ($2 > 2098176 ? $2 - 2097152 : 1024) }' /proc/meminfo);"
    "dd if=/dev/zero of=/dev/null bs=${kib}K count=4 iflag=fullblock"
)
WRITE_LARGE = "dd if=/dev/zero of=large bs=1M count=256 conv=fsync"
WRITE_SMALL = "dd if=/dev/zero of=small bs=4k count=4096 oflag=dsync"


class Neighbours:
    """The lowest CPU priority stands in for the weight of `weft.slice`. The files share a disk with all servers."""

    def __init__(self, directory, cleanup):
        self.shells = []
        cleanup.callback(self.stop)
        for work in [BUSY] * 2 * os.cpu_count() + [TOUCH_MEMORY, WRITE_LARGE, WRITE_SMALL]:
            script = f"echo 1000 > /proc/self/oom_score_adj; while kill -0 $PPID; do {work}; done"
            command = ["nice", "-n", "19", "sh", "-c", script]
            self.shells.append(subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL, process_group=0))

    def check(self):
        assert all(shell.poll() is None for shell in self.shells), "a neighbour has ended"

    def stop(self):
        for shell in self.shells:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGKILL)
                shell.wait()
