"""A client of NFS 4.1 (RFC 8881) that only reads and writes files in the top directory, and needs no kernel module."""

import os
import socket
import struct
import time

COMMIT, LOOKUP, PUTROOTFH, READ, WRITE = 5, 15, 24, 25, 38
EXCHANGE_ID, CREATE_SESSION, SEQUENCE, RECLAIM_COMPLETE = 42, 43, 53, 58
# NFS4ERR_DELAY and NFS4ERR_GRACE.
TRY_AGAIN = (10008, 10013)
ANONYMOUS_STATE = bytes(16)
MESSAGE_BYTES = (1 << 20) + 4096


def words(*values: int) -> bytes:
    return struct.pack(f">{len(values)}I", *values)


def opaque(value: bytes) -> bytes:
    return words(len(value)) + value + bytes(-len(value) % 4)


class Connection:
    """A session with one slot, as root. `source` needs a privileged port."""

    def __init__(self, server: tuple[str, int], source: tuple[str, int]) -> None:
        self.socket = socket.create_connection(server, source_address=source)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = memoryview(bytearray(MESSAGE_BYTES))
        self.calls = 0
        self.sequence = 0
        reply = self.call([words(EXCHANGE_ID) + os.urandom(8) + opaque(os.urandom(8).hex().encode()) + words(0, 0, 0)])
        client_and_sequence = bytes(reply[20:32])
        channel = words(0, MESSAGE_BYTES, MESSAGE_BYTES, 4096, 8, 1, 0)
        reply = self.call([words(CREATE_SESSION) + client_and_sequence + words(0) + 2 * channel + words(0, 1, 0)])
        self.session = bytes(reply[20:36])
        self.in_session([words(RECLAIM_COMPLETE, 0)])

    def receive(self, length: int) -> memoryview:
        if self.socket.recv_into(self.buffer, length, socket.MSG_WAITALL) != length:
            raise ConnectionError("the NFS server has closed the connection")
        return self.buffer[:length]

    def call(self, operations: list[bytes], data: bytes = b"") -> memoryview:
        """Sends a COMPOUND that ends in `data`, and returns the reply from its status on."""
        self.calls += 1
        credential = words(1) + opaque(words(0) + opaque(b"bench") + words(0, 0, 0))
        message = words(self.calls, 0, 2, 100003, 4, 1) + credential + words(0, 0)
        message += opaque(b"") + words(1, len(operations)) + b"".join(operations)
        self.socket.sendall(words(1 << 31 | len(message) + len(data)) + message, socket.MSG_MORE if data else 0)
        self.socket.sendall(data)
        length = int.from_bytes(self.receive(4)) & ~(1 << 31)
        return self.receive(length)[24:]

    def in_session(self, operations: list[bytes], data: bytes = b"") -> memoryview:
        while True:
            self.sequence += 1
            reply = self.call([words(SEQUENCE) + self.session + words(self.sequence, 0, 0, 0), *operations], data)
            status = int.from_bytes(reply[:4])
            if status == 0:
                return reply
            if status not in TRY_AGAIN:
                raise OSError(f"NFS status {status}")
            time.sleep(0.2)

    def on_file(self, name: str, operation: bytes, data: bytes = b"") -> memoryview:
        return self.in_session([words(PUTROOTFH), words(LOOKUP) + opaque(name.encode()), operation], data)

    def write(self, name: str, offset: int, data: bytes) -> None:
        """The write is unstable until `commit`. Its length is a multiple of 4."""
        reply = self.on_file(name, words(WRITE) + ANONYMOUS_STATE + struct.pack(">QII", offset, 0, len(data)), data)
        if int.from_bytes(reply[-16:-12]) != len(data):
            raise OSError("the NFS server has taken only a part of a write")

    def commit(self, name: str) -> None:
        self.on_file(name, words(COMMIT, 0, 0, 0))

    def read(self, name: str, offset: int, length: int) -> memoryview:
        return self.on_file(name, words(READ) + ANONYMOUS_STATE + struct.pack(">QI", offset, length))[-length:]
