"""The Debian package on three servers, which are containers with systemd, and the container image."""

import contextlib
import glob
import os
import re
import select
import shutil
import signal
import subprocess
import termios
from pathlib import Path

import pytest
from conftest import PROGRAM, TOP, matches, run, wait_until

SYSTEM = TOP / "build/debian"
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "TERM": "xterm"}


@pytest.fixture(scope="module")
def package():
    return TOP / run(TOP / "packaging/build-deb", PROGRAM).stdout.strip()


class Server:
    """Has the address 10.0.0.N, an empty /dev/nvme1n1, and the package in root's home."""

    def __init__(self, number, directory, package, cleanup):
        root, network = directory / f"server{number}", f"weft-{os.getpid()}-{number}"
        run("cp", "-a", SYSTEM, root)
        shutil.copy(package, root / "root")
        for name, text in {"hostname": f"server{number}", "hosts": f"127.0.0.1 localhost server{number}"}.items():
            (root / "etc" / name).write_text(f"{text}\n")
        run("ip", "netns", "add", network)
        cleanup.callback(run, "ip", "netns", "delete", network)
        run("ip", "link", "add", f"v{number}", "master", "br0", "up", "type", "veth", "peer", "eth0", "netns", network)
        for command in (f"address add 10.0.0.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
            run("ip", "-n", network, *command.split())
        run("truncate", "--size=4G", directory / f"drive{number}")
        drive = run("losetup", "--find", "--show", directory / f"drive{number}").stdout.strip()
        cleanup.callback(run, "losetup", "--detach", drive)
        devices = [f"{drive}:/dev/nvme1n1", "/dev/fuse", *glob.glob("/dev/loop*")]
        command = ["systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit", "--console=pipe"]
        command += ["--directory", root, f"--network-namespace-path=/run/netns/{network}", "--resolv-conf=off"]
        # So that the service's own filter decides.
        environment = os.environ | {"SYSTEMD_SECCOMP": "0"}
        self.container = subprocess.Popen(
            command + [f"--bind={device}" for device in devices], stdin=subprocess.DEVNULL, env=environment
        )
        cleanup.callback(self.stop)
        children = Path(f"/proc/{self.container.pid}/task/{self.container.pid}/children")
        names = {"systemd\n"}
        self.init = wait_until(
            lambda: next((pid for pid in children.read_text().split() if _read(f"/proc/{pid}/comm") in names), None)
        )
        wait_until(lambda: self.shell("systemctl is-system-running", check=False).strip() in ("running", "degraded"))

    def shell(self, line, check=True):
        return run("nsenter", "-a", "-t", self.init, "bash", "-ec", f"cd; {line}", check=check, env=ENVIRONMENT).stdout

    def on_terminal(self, line, secrets):
        """Run a line, and paste the secret of each address that it asks for, at most once. Return its output."""
        terminal, inside = os.openpty()
        command = ["nsenter", "-a", "-t", self.init, "bash", "-ec", f"cd; {line}"]
        options = {"stdin": inside, "stderr": inside, "stdout": subprocess.PIPE, "start_new_session": True}
        process = subprocess.Popen(command, text=True, env=ENVIRONMENT, **options)
        os.close(inside)
        screen = ""
        # The read fails when the last process has closed the terminal.
        with contextlib.suppress(OSError):
            while process.poll() is None:
                if select.select([terminal], [], [], 0.1)[0]:
                    screen += os.read(terminal, 4096).decode()
                if asked := re.search(r"bootstrap secret of ([\d.]+):7420[^\n]*: $", screen):
                    wait_until(lambda: not termios.tcgetattr(terminal)[3] & termios.ECHO)
                    os.write(terminal, f"{secrets.pop(asked[1])}\n".encode())
                    screen += "pasted"
        os.close(terminal)
        assert process.wait() == 0, screen
        return process.stdout.read()

    def service(self, name, setting):
        return self.shell(f"systemctl show --value --property={setting} {name}").strip()

    def stop(self):
        self.container.send_signal(signal.SIGTERM)
        self.container.wait()


def _read(path):
    with contextlib.suppress(OSError):
        return Path(path).read_text()


def test_lintian_has_nothing_to_say(package):
    assert run("lintian", "--fail-on", "error,warning", package).stdout == ""


def test_the_manual_leads_from_nothing_to_a_mounted_volume(package, tmp_path):
    manual = (TOP / "docs/operating/install.md").read_text().split("## From nothing")[1].split("\n## ")[0]
    on_each, on_first = (block.strip().splitlines() for block in re.findall(r"```sh\n(.*?)```", manual, re.S))
    assert 3 * len(on_each) + len(on_first) < 10
    with contextlib.ExitStack() as cleanup:
        run("ip", "link", "add", "br0", "up", "type", "bridge")
        cleanup.callback(run, "ip", "link", "delete", "br0")
        servers = [Server(number, tmp_path, package, cleanup) for number in (1, 2, 3)]
        for number, server in enumerate(servers, 1):
            for line in on_each:
                server.shell(line.replace("10.0.0.1", f"10.0.0.{number}"))
        first, second, third = servers
        secrets = {f"10.0.0.{n}": servers[n - 1].shell("cat /etc/weft/bootstrap-secret").strip() for n in (2, 3)}
        printed = first.on_terminal(on_first[0], secrets) + "".join(first.shell(line) for line in on_first[1:])
        assert secrets == {}
        assert first.shell("stat -c %a /etc/default/weft /etc/weft/bootstrap-secret").split() == ["600", "600"]
        cleanup.callback(first.shell, "weft volume unmount data /mnt/data")
        assert matches(re.search(r"```text\n(.*?)```", manual, re.S)[1], printed), printed
        first.shell("cp /usr/bin/weft /mnt/data/ && sync /mnt/data/weft")

        for service in ("weft", "weft-adapter"):
            assert first.shell(f"systemd-analyze verify --man=no {service}.service 2>&1") == ""
            print(first.shell(f"systemd-analyze security --threshold=35 {service}.service").splitlines()[-1])
        first.shell(
            "bash -n /usr/share/bash-completion/completions/weft; ls /usr/share/man/man1/weft-volume-create.1.gz"
        )

        # The setup has started the share service. Without NFS-Ganesha, the service only says how to get it.
        assert [server.service("weft-share", "ActiveState") for server in servers] == ["active"] * 3
        assert first.shell("systemd-analyze verify --man=no weft-share.service 2>&1") == ""
        wait_until(lambda: "run /usr/share/weft/unpack-ganesha" in first.shell("journalctl --unit weft-share"))
        first.shell("test -x /usr/share/weft/unpack-ganesha; ls /usr/share/man/man1/weft-share-serve.1.gz")
        assert first.shell("nft list ruleset") == ""
        first.shell(f"test /proc/{first.service('weft-share', 'MainPID')}/ns/mnt -ef /proc/1/ns/mnt")
        assert "remote-fs-pre.target" in first.service("weft-share", "Before").split()

        # The chaos page's command, with a shorter and smaller load.
        page = (TOP / "docs/operating/chaos.md").read_text()
        line = re.search(r"^sudo weft-chaos --cluster .*", page, re.M)[0].replace("--duration 10m", "--duration 10s")
        assert first.shell(f"{line} --data 8MiB").splitlines()[-1].startswith("passed: ")
        first.shell("ls /usr/share/man/man1/weft-chaos.1.gz")

        # A new package restarts nothing, and a reload passes the adapter's guests on within its service.
        first.shell("systemctl start weft-adapter")
        first.shell("weft volume create vm --size 1GiB --ec 2+1")
        first.shell("weft volume attach vm --vhost-user /run/weft-adapter/vm.sock")
        before = [first.service(name, "MainPID") for name in ("weft", "weft-adapter", "weft-share")]
        first.shell("dpkg -i weft_*.deb && systemctl reload weft-adapter")
        assert first.service("weft", "MainPID") == before[0]
        assert first.service("weft-adapter", "MainPID") not in (before[1], "0")
        assert first.service("weft-share", "MainPID") == before[2]

        # The watchdog replaces an agent that stands still, and leaves all others alone.
        second.shell("systemctl kill --kill-whom=main --signal=STOP weft")
        first.shell("cp /usr/bin/weft /mnt/data/second && sync /mnt/data/second")
        wait_until(lambda: second.service("weft", "NRestarts") == "1", seconds=300)
        wait_until(lambda: "3 of 3 up" in first.shell("weft status", check=False))
        assert [first.service(name, "NRestarts") for name in ("weft", "weft-adapter", "weft-share")] == ["0"] * 3
        assert "vm.sock" in first.shell("weft adapter status")

        # The restart that upgrades an agent upgrades its share service too.
        former = third.service("weft-share", "MainPID")
        third.shell("systemctl restart weft")
        wait_until(lambda: third.service("weft-share", "MainPID") not in (former, "0"))
        wait_until(lambda: third.service("weft-share", "ActiveState") == "active")

        third.shell("apt-get purge -y weft && test -s /var/lib/weft/identity.json && test -s /etc/weft/agent.toml")
        stops = re.findall(r"^(Stop\w+ weft\S*)\.service", third.shell("journalctl --sync; journalctl -o cat"), re.M)
        assert stops[-4:] == ["Stopping weft-share", "Stopped weft-share", "Stopping weft", "Stopped weft"]
        first.shell("weft volume unmount data /mnt/data && weft volume mount data /mnt/data")
        first.shell("cmp /usr/bin/weft /mnt/data/weft && cmp /usr/bin/weft /mnt/data/second")


def test_the_image_runs_the_demo(package, tmp_path):
    (tmp_path / "storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/graph"\nrunroot = "{tmp_path}/run"\n'
    )
    environment = os.environ | {"CONTAINERS_STORAGE_CONF": f"{tmp_path}/storage.conf", "BUILDAH_ISOLATION": "chroot"}

    def buildah(*arguments):
        return run("buildah", *arguments, env=environment).stdout.strip()

    base = buildah("from", "scratch")
    buildah("copy", base, SYSTEM, "/")
    buildah("commit", "--rm", base, "base")
    environment["GANESHA"] = str(TOP / "build/ganesha")
    run(TOP / "packaging/build-image", "--pull-never", "--build-arg", "BASE=base", env=environment)
    container = buildah("from", "--pull-never", "weft")
    tools = "mkfs.ext4 mkfs.xfs blkid losetup modprobe nft ip ss arping setpriv"
    buildah("run", container, "sh", "-c", f"for tool in {tools}; do command -v $tool || exit; done")
    assert "NFS-Ganesha Release = V" in buildah("run", container, "/opt/weft/ganesha/ganesha.nfsd", "-v")
    assert buildah("run", container, "ls", "/var/lib/apt/lists") == ""
    assert "SHA-256" in buildah("run", container, "weft", "demo")
