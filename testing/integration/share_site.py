"""A site for the tests of shares: three servers in namespaces and Linux guests, all on one bridge.

The test itself is at 192.0.2.254, server N at 192.0.2.N, and guest N at 192.0.2.(100 + N).
"""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

from conftest import PROGRAM, TOP, listens, run, wait_until
from guest import Guest

NETWORK = "192.0.2"
GANESHA = TOP / "build/ganesha/ganesha.nfsd"


class Server:
    """A machine with an agent and a share service. All its processes and mounts end with its first process."""

    def __init__(self, site, number):
        self.site = site
        self.name = f"n{number}"
        self.address = f"{NETWORK}.{number}"
        self.directory = site.directory / self.name
        self.directory.mkdir()
        self.config = self.directory / "agent.toml"
        self.machine = None
        self.boots = 0
        run("truncate", "--size=4G", self.directory / "drive")
        setup = ["setup", "--no-start", "--allow-missing", "--name", self.name, "--address", self.address]
        site.weft(
            *setup, "--drive", self.directory / "drive", "--config", self.config, "--data-dir", self.directory / "data"
        )

    def boot(self):
        namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        first = "mount -t tmpfs run /run && echo && while sleep 1000; do :; done"
        self.machine = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", "unshare", *namespaces, "bash", "-c", first], **pipes
        )
        self.machine.stdout.readline()
        self.first = child_of(self.machine.pid)
        self.boots += 1
        self.link = f"{self.name}-{self.boots}"
        run("ip", "link", "add", self.link, "up", "master", "br0", "type", "veth", "peer", "eth0", "netns", self.first)
        # Only the second server has an IPv6 address, which changes how NFS-Ganesha reads its own address.
        self.shell(f"echo {int(self.name != 'n2')} > /proc/sys/net/ipv6/conf/all/disable_ipv6")
        self.shell(f"ip link set lo up && ip link set eth0 up && ip address add {self.address}/24 dev eth0")
        self.start_agent()
        self.start_service()

    def start_agent(self):
        self.agent = self.spawn("agent", "agent", "--config", self.config)
        wait_until(lambda: listens(self.address, 7420))

    def start_service(self):
        # All servers see each other's loop devices, and tell them apart by their paths.
        options = ["--config", self.config, "--ganesha", GANESHA, "--state-dir", f"/run/weft-share/{self.link}"]
        self.service = self.spawn("service", "share", "serve", *options)

    def spawn(self, log, *arguments):
        with open(self.directory / f"{log}.log", "a") as file:
            return subprocess.Popen(
                [*self.enter(), self.site.program, *arguments], stderr=file, stdin=subprocess.DEVNULL
            )

    def enter(self):
        return ["nsenter", "--target", str(self.first), "--net", "--mount", "--pid"]

    def shell(self, line, check=True):
        return run(*self.enter(), "sh", "-c", line, check=check).stdout

    def stop(self, process, how=signal.SIGTERM):
        os.kill(child_of(process.pid), how)
        return process.wait(timeout=90)

    def cut_off(self):
        run("ip", "link", "set", self.link, "nomaster")

    def reconnect(self):
        run("ip", "link", "set", self.link, "master", "br0")

    def cut_power(self):
        """The cable goes first, so that no dying process can close a connection or write its cache."""
        if self.machine:
            self.cut_off()
            loop_devices = self.shell(
                "grep -o '^/dev/loop[0-9]*.* /run/weft-share' /proc/mounts | cut -d' ' -f1"
            ).split()
            os.kill(self.first, signal.SIGKILL)
            self.machine.communicate()
            self.agent.wait()
            self.service.wait()
            self.machine = None
            # Loop devices belong to no namespace.
            for device in loop_devices:
                run("losetup", "--detach", device, check=False)


def child_of(pid):
    return int(wait_until(lambda: run("pgrep", "--parent", pid, check=False).stdout.split())[0])


class Client(Guest):
    """A guest with the kernel's NFS client, and the functions of chaos/guest/shares.sh."""

    def __init__(self, site, number):
        self.address = f"{NETWORK}.{100 + number}"
        directory = site.directory / f"guest{number}"
        directory.mkdir()
        run("ip", "tuntap", "add", f"tap{number}", "mode", "tap")
        run("ip", "link", "set", f"tap{number}", "up", "master", "br0")
        network = [
            "-netdev",
            f"tap,id=n0,ifname=tap{number},script=no,downscript=no",
            "-global",
            f"virtio-net-pci.mac=52:54:00:00:00:{number:02}",
        ]
        # The emulators must not starve the servers.
        super().__init__(directory, ["NFS=/opt/nfs", "CSI=/opt/csi"], network, site.program, niceness=10)
        self.write("/functions", (TOP / "chaos/guest/shares.sh").read_text())
        self.shell(f". /functions && join client{number} {self.address}")

    def write(self, path, text):
        self.shell(f": > {path}")
        for start in range(0, len(text), 1000):
            self.shell(f"echo {text[start : start + 1000].encode().hex()} | xxd -r -p >> {path}")


class Site:
    def __init__(self, directory: Path, cleanup):
        self.directory = directory
        self.cleanup = cleanup
        (directory / "bin").mkdir()
        self.program = shutil.copy(PROGRAM, directory / "bin/weft")
        agents = ",".join(f"{NETWORK}.{number}:7420" for number in (1, 2, 3))
        self.environment = {"XDG_CONFIG_HOME": str(directory), "WEFT_CLUSTER": agents}
        run("ip", "link", "add", "br0", "up", "address", "52:54:00:00:00:fe", "type", "bridge")
        cleanup.callback(run, "ip", "link", "delete", "br0")
        run("ip", "address", "add", f"{NETWORK}.254/24", "dev", "br0")
        self.servers = {server.name: server for server in (Server(self, number) for number in (1, 2, 3))}
        secrets = []
        for server in self.servers.values():
            cleanup.callback(server.cut_power)
            server.boot()
            secrets += ["--bootstrap-secret-file", server.directory / "bootstrap-secret"]
        first, others = agents.split(",", 1)
        self.weft("init", "--name", "prod", "--agent", first, "--join", others, *secrets)
        self.settle()

    def client(self, number):
        client = Client(self, number)
        self.cleanup.callback(client.kill)
        return client

    def command(self, *arguments, check=True):
        return run(self.program, *arguments, env=self.environment, check=check)

    def weft(self, *arguments):
        return json.loads(self.command("--json", *arguments).stdout)

    def findings(self):
        return {
            finding["code"]: finding
            for finding in json.loads(self.command("--json", "health", check=False).stdout)["checks"]
        }

    def settle(self):
        def is_whole():
            done = self.command("--json", "status", check=False)
            now = json.loads(done.stdout or "{}")
            # The tests' power failures would otherwise count against a server for five minutes.
            for name in self.findings().get("node_flapping", {}).get("subjects", []) if now else []:
                self.command("node", "maintenance", "stop", name, check=False)
            return now.get("status") == "ok" and len(now["voters"]) == 3

        wait_until(is_whole, seconds=300, pause=1)

    def server_of(self, name):
        """Waits until the share is served."""

        def serving():
            share = json.loads(self.command("--json", "share", "show", name, check=False).stdout or "{}")
            return share.get("state") == "serving" and self.servers[share["server"]]

        return wait_until(serving, pause=0.5)

    def logs(self):
        return "".join(log.read_text(errors="replace") for log in self.directory.glob("*/*.log"))
