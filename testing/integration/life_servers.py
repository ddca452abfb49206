"""Servers whose power can be cut, and the cluster that they form."""

import fcntl
import json
import os
import secrets
import shutil
import signal
import struct
import subprocess

from conftest import listens, run, wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


def poll(condition):
    """Waits for something slow, whose condition runs a command."""
    return wait_until(condition, seconds=900, pause=2)


def new_key():
    return secrets.token_hex(32) + "\n"


class Server:
    """An agent at 192.0.2.N. Its configuration, keys and data directory are on a system disk of its own."""

    def __init__(self, directory, number, cleanup):
        self.name = f"server{number}"
        self.address = f"192.0.2.{number}"
        self.control = f"{self.address}:7420"
        self.directory = directory / self.name
        self.system = self.directory / "system"
        self.log = self.directory / "log"
        self.drives = {}
        self.repositories = {}
        self.peers = {}
        self.agent = None
        self.system.mkdir(parents=True)
        run("ip", "address", "add", f"{self.address}/32", "dev", "lo")
        run("mkfs.ext4", "-q", self.directory / "system.img", "2G")
        self.mount()
        cleanup.callback(run, "umount", self.system)
        cleanup.callback(self.kill)

    def mount(self):
        run("mount", "-o", "loop", self.directory / "system.img", self.system)

    def write(self, name, text):
        file = self.system / name
        file.touch(0o600)
        file.write_text(text)
        run("sync", file, self.system)

    def insert_drive(self, name, size, kind="tlc"):
        path = self.directory / name
        run("truncate", f"--size={size}", path)
        self.drives[path] = kind
        return path

    def break_drive(self, name):
        """From now on its reads fail, and its data is gone."""
        path = self.directory / name
        os.truncate(path, 0)
        path.unlink()
        del self.drives[path]

    def start(self, program):
        lines = [f'name = "{self.name}"', 'data_dir = "data"', f'drive_directories = ["{self.directory}"]']
        for listener, port in {"control": 7420, "nvme": 4420, "discovery": 8009, "metrics": 9420}.items():
            lines += [f'{listener}_listen = "{self.address}:{port}"']
        lines += ["[encryption]", 'key_file = "keys"']
        for path, kind in self.drives.items():
            lines += ["[[drive]]", f'path = "{path}"', f'class = "{kind}"']
        for name, location in self.repositories.items():
            lines += ["[[api.repository]]", f'name = "{name}"', f'location = "{location}"', f'key_file = "{name}.key"']
        for name, site in self.peers.items():
            addresses = json.dumps([server.control for server in site.servers.values()])
            lines += ["[[peer]]", f'name = "{name}"', f"cluster = {addresses}", f'credential_file = "{name}.pem"']
        self.write("agent.toml", "\n".join(lines) + "\n")
        command = [program, "agent", "--exit-with-stdin", "--config", self.system / "agent.toml"]
        with open(self.log, "a") as log:
            self.agent = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log)
        wait_until(lambda: listens(self.address, 7420))

    def stop(self):
        self.agent.terminate()
        assert self.agent.wait(120) == 0, f"{self.name} did not stop cleanly"
        self.kill()

    def kill(self):
        if self.agent:
            self.agent.kill()
            self.agent.communicate()
            self.agent = None

    def freeze(self):
        self.agent.send_signal(signal.SIGSTOP)

    def cut_power(self):
        """Loses all that was not synced to the system disk. The drives have no volatile cache."""
        if self.agent:
            self.freeze()
        descriptor = os.open(self.system, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(descriptor)
        self.kill()
        run("umount", self.system)
        self.mount()

    def lose_data_directory(self):
        shutil.rmtree(self.system / "data")


class Site:
    """A cluster, and the machine of its administrator, which has the binary `program`."""

    def __init__(self, directory, program, cleanup):
        self.name = directory.name
        self.directory = directory
        self.program = program
        self.cleanup = cleanup
        self.servers = {}
        self.keys = [new_key()]
        self.repositories = {}
        self.peers = {}
        directory.mkdir()

    def add_server(self, number, drives, size):
        server = self.servers[number] = Server(self.directory, number, self.cleanup)
        server.repositories = self.repositories
        server.peers = self.peers
        for index in range(drives):
            server.insert_drive(f"drive{index}", size)
        self.copy_keys()
        server.start(self.program)
        return server

    def add_repository(self, name):
        """Agents learn of it when they start. Returns the options with which `weft backup` opens it."""
        self.repositories[name] = self.directory / name
        (self.directory / f"{name}.key").write_text(new_key())
        self.copy_keys()
        return ["-r", self.directory / name, "--key-file", self.directory / f"{name}.key"]

    def copy_keys(self):
        for server in self.servers.values():
            server.write("keys", "".join(self.keys))
            for name in self.repositories:
                server.write(f"{name}.key", (self.directory / f"{name}.key").read_text())

    def admit(self, peer, volume):
        """Gives the servers of `peer` a credential with which they can replicate the volume from this site."""
        file = self.directory / f"for-{peer.name}.pem"
        self.weft("credential", "create", peer.name, "--role", "replication", "--volume", volume, "--out", file)
        for server in peer.servers.values():
            server.write(f"{self.name}.pem", file.read_text())
        file.unlink()

    def form(self):
        first, *others = [server.control for server in self.servers.values()]
        self.weft("init", "--secure", "--name", self.name, "--agent", first, "--join", ",".join(others))
        self.weft("pool", "set", "default", "--ec", "2+1")

    def attempt(self, *arguments):
        environment = {
            "PATH": os.environ["PATH"],
            "XDG_CONFIG_HOME": str(self.directory),
            "WEFT_CLUSTER": ",".join(server.control for server in list(self.servers.values())),
        }
        return run(self.program, *arguments, env=environment, check=False, stdin=subprocess.DEVNULL, timeout=1800)

    def weft(self, *arguments):
        done = self.attempt("--json", *arguments)
        assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return json.loads(done.stdout)

    def listed(self, noun):
        return {item["info"]["name"]: item["info"] for item in self.weft(noun, "list")}

    def check_agents(self):
        for server in self.servers.values():
            assert server.agent is None or server.agent.poll() is None, f"{server.name} has exited by itself"
            assert "panicked at" not in server.log.read_text(), f"{server.name} has panicked"
