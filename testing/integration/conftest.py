"""Real agents for the tests of the integrations. `.ci/full` runs these in a network namespace of their own."""

import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

TOP = Path(__file__).resolve().parents[2]
PROGRAM = Path(os.environ.get("WEFT", TOP / "build/debug/weft"))
NOBODY = 65534


def run(*command, check=True, **options):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    assert done.returncode == 0 or not check, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


def wait_until(condition, seconds=120, pause=0.1):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(pause)
    return result


def listens(host, port):
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


class Cluster:
    """Agents without privileges, at 127.0.1.N or in another `network`. The default pool has 2+1."""

    def __init__(self, directory, network="127.0.1"):
        self.network = network
        self.directory = directory
        self.agents = {}
        # The checkout may be closed to other users.
        self.program = shutil.copy(PROGRAM, directory / "program")
        self.environment = {"XDG_CONFIG_HOME": str(directory), "WEFT_CLUSTER": f"{network}.1:7420,{network}.2:7420"}

    def start(self, number, rack="rack1", drives=1, api="", size="2G", settings=None):
        own = self.directory / f"n{number}"
        own.mkdir()
        setup = ["setup", "--no-start", "--name", f"n{number}", "--rack", rack, "--address", f"{self.network}.{number}"]
        setup += ["--settings", json.dumps(settings)] if settings else []
        for index in range(drives):
            run("truncate", f"--size={size}", own / f"drive{index}")
            setup += ["--drive", own / f"drive{index}"]
        self.weft(*setup, "--api", "--config", own / "agent.toml", "--data-dir", own / "data")
        (own / "agent.toml").write_text((own / "agent.toml").read_text().replace("[api]\n", f"[api]\n{api}\n"))
        run("chown", "-R", f"{NOBODY}:{NOBODY}", self.directory)
        self.launch(number)

    def launch(self, number):
        """Start the agent of a node that has its configuration."""
        own = self.directory / f"n{number}"
        command = [self.program, "agent", "--exit-with-stdin", "--config", own / "agent.toml"]
        with open(own / "log", "a") as log:
            options = {"stdin": subprocess.PIPE, "stderr": log, "user": NOBODY, "group": NOBODY, "extra_groups": []}
            self.agents[number] = subprocess.Popen(command, cwd=own, **options)
        wait_until(lambda: listens(f"{self.network}.{number}", 7420))

    def form(self, nodes=3, secure=True, api="", settings=None):
        for number in range(1, nodes + 1):
            if number not in self.agents:
                self.start(number, api=api, settings=settings)
        others = ",".join(f"{self.network}.{number}:7420" for number in range(2, nodes + 1))
        self.weft(
            "init", "--name", "prod", "--agent", f"{self.network}.1:7420", "--join", others, *["--open"] * (not secure)
        )
        self.weft("pool", "set", "default", "--ec", "2+1")
        wait_until(lambda: (now := self.weft("status"))["status"] == "ok" and len(now["voters"]) == 3)
        if secure:
            self.token = self.weft("credential", "token")["token"]
            self.authority = self.directory / "authority.pem"
            self.authority.write_text(run(self.program, "security", "authority", env=self.environment).stdout)

    def weft(self, *arguments):
        return json.loads(run(self.program, "--json", *arguments, env=self.environment).stdout)

    def credential(self, name, *options):
        """Create one, and return its token."""
        file = self.directory / f"{name}.pem"
        self.weft("credential", "create", name, "--out", file, *options)
        return self.weft("--credential", file, "credential", "token")["token"]

    def kill(self, number):
        agent = self.agents.pop(number)
        agent.kill()
        agent.communicate()


@pytest.fixture(autouse=True)
def only_loopback():
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run these tests with .ci/full"


@pytest.fixture
def cluster():
    yield from running("127.0.1")


@pytest.fixture
def second_cluster():
    yield from running("127.0.2")


def running(network):
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), network)
        yield cluster
        ended = [number for number, agent in cluster.agents.items() if agent.poll() is not None]
        for number in list(cluster.agents):
            cluster.kill(number)
        logs = [line for log in cluster.directory.glob("*/log") for line in log.read_text().splitlines()]
        assert not ended and not [line for line in logs if "panicked at" in line], "\n".join(logs[-60:])


def matches(shown, printed):
    """Compares output with a sample in the manual, in which `…` varies. Ignores the widths of columns."""
    pattern = ".*".join(re.escape(re.sub(" +", " ", part)) for part in shown.strip().split("…"))
    return re.fullmatch(pattern, re.sub(" +", " ", printed.strip()), re.S)
