"""A Linux guest that executes shell commands for a test."""

import os
import queue
import signal
import socket
import subprocess
import threading

from conftest import TOP


class Guest:
    """Executes lines with chaos/guest/shell.sh. `variables` and `options` are those of chaos/guest/run."""

    def __init__(self, directory, variables, options, program=None, niceness=0):
        self.lines = queue.Queue()
        port = directory / "serial"
        command = [
            "nice",
            f"-n{niceness}",
            "setpriv",
            "--pdeathsig",
            "KILL",
            TOP / "chaos/guest/run",
            TOP / "chaos/guest/shell.sh",
            *variables,
            "--",
        ]
        command += ["-serial", f"unix:{port},server=on,wait=off", *options]
        environment = os.environ | {"GUEST_TIMEOUT": "0", "TMPDIR": str(directory), "GUEST_PROGRAM": str(program or "")}
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, process_group=0)
        threading.Thread(target=self.read, args=[directory / "guest.log"], daemon=True).start()
        self.wait()
        self.port = socket.socket(socket.AF_UNIX)
        self.port.connect(str(port))

    def read(self, path):
        with open(path, "ab", buffering=0) as log:
            for line in self.process.stdout:
                log.write(line)
                self.lines.put(line.decode(errors="replace").rstrip())
        self.lines.put("guest: done and ended")

    def wait(self):
        output = []
        while "guest: done " not in (line := self.lines.get(timeout=900)):
            output.append(line)
        assert line.endswith("guest: done 0"), "\n".join([*output, line])
        return "\n".join(output)

    def shell(self, line):
        self.port.sendall(f"{line}\n".encode())
        return self.wait()

    def kill(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
