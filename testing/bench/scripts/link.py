"""A link with a delay between two network namespaces, made of two TUN devices. It needs no netem in the kernel."""

import collections
import ctypes
import fcntl
import os
import select
import struct
import subprocess
import threading
import time

TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001


class Namespace:
    """A network namespace that ends with this process."""

    def __init__(self, address: str) -> None:
        self.address = address
        holder = ["unshare", "--net", "sh", "-c", "echo && exec cat"]
        self.holder = subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline(), "network namespaces need root"
        self.prefix = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]
        self.ip("link set lo up")

    def enter(self) -> None:
        """Moves this thread, and the threads and processes that it starts, into the namespace."""
        with open(f"/proc/{self.holder.pid}/ns/net") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
                raise OSError(ctypes.get_errno(), "cannot enter the network namespace")

    def ip(self, arguments: str) -> None:
        subprocess.run([*self.prefix, "ip", *arguments.split()], check=True)

    def limit_tcp_buffers(self, size: int) -> None:
        """Sets the size up to which the kernel grows the buffers of a TCP connection."""
        settings = [f"net.ipv4.tcp_wmem=4096 16384 {size}", f"net.ipv4.tcp_rmem=4096 131072 {size}"]
        subprocess.run([*self.prefix, "sysctl", "--quiet", *settings], check=True)

    def add_tunnel(self) -> int:
        """Adds the device `link0`, and returns its descriptor."""
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        name = f"weft{self.holder.pid}"
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADER))
        subprocess.run(["ip", "link", "set", name, "netns", str(self.holder.pid), "name", "link0"], check=True)
        self.ip(f"address add {self.address}/24 dev link0")
        self.ip("link set link0 txqueuelen 10000 up")
        return descriptor


class Link:
    """Relays packets in both directions, and counts their bytes with the IP headers."""

    def __init__(self, first: Namespace, second: Namespace) -> None:
        self.ends = [first, second]
        self.round_trip = 0.0
        self.bytes = 0
        descriptors = [end.add_tunnel() for end in self.ends]
        self.opposite = dict(zip(descriptors, reversed(descriptors), strict=True))
        threading.Thread(target=self.relay, daemon=True).start()

    def set_mtu(self, mtu: int) -> None:
        for end in self.ends:
            end.ip(f"link set link0 mtu {mtu}")

    def relay(self) -> None:
        waiting: collections.deque[tuple[float, int, bytes]] = collections.deque()
        while True:
            timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
            for descriptor in select.select(list(self.opposite), [], [], timeout)[0]:
                packet = os.read(descriptor, 1 << 16)
                self.bytes += len(packet)
                waiting.append((time.monotonic() + self.round_trip / 2, self.opposite[descriptor], packet))
            while waiting and waiting[0][0] <= time.monotonic():
                _, descriptor, packet = waiting.popleft()
                os.write(descriptor, packet)
