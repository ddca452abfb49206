"""The chart's operator, with Kubernetes' own controllers and real agents. kube_nodes.py stands in for the kubelets."""

import json
import random
import shutil
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import NOBODY, PROGRAM, TOP, listens, run, wait_until
from kube_control_plane import CHART, IMAGES, ControlPlane
from kube_nodes import CONTROLLERS, Nodes, address

STORAGE = ["n1", "n2", "n3"]
AGENTS = ",".join(f"{address(node)}:7420" for node in STORAGE)
# The first chart has no operator, so its clusters are managed by hand.
FIRST_CHART = "5dc9774"
# The previous release. `.ci/full` builds its binary.
RELEASED_PROGRAM = TOP / "build/released/1204ebcf/weft"
VALUES = {
    "agent": {"drives": ["/dev/drive"], "config": {"fabric": {"data_threads": 1, "polling_us": 0}}},
    "operator": {"nodeSelector": {"role": "other"}},
    "driver": {"controllerReplicas": 1, "nodeSelector": {"role": "none"}},
}


class Installation:
    def __init__(self, kubernetes: ControlPlane, nodes: Nodes) -> None:
        self.kubernetes = kubernetes
        self.nodes = nodes
        self.kubectl = kubernetes.kubectl
        self.values = kubernetes.directory / "values.json"
        self.values.write_text(json.dumps(VALUES))
        self.kubectl("create", "namespace", "weft")
        nodes.add("n9", {"role": "other"})
        for node in STORAGE:
            self.add(node)

    def add(self, node: str) -> None:
        self.nodes.add(node, {"weft.io/storage": "true", "example.org/rack": f"r{node[1:]}"})

    def install(self, *values: str, chart: Path = CHART) -> None:
        settings = [f"--set={value}" for value in values]
        self.kubernetes.helm("install", "weft", chart, "-f", self.values, *IMAGES, *settings)

    def upgrade(self, *values: str) -> None:
        self.kubernetes.helm("upgrade", "weft", CHART, "--reuse-values", *(f"--set={value}" for value in values))

    def uninstall(self) -> None:
        self.kubernetes.helm("uninstall", "weft")
        wait_until(lambda: not self.nodes.pods)

    def weft(self, *arguments: object, check: bool = True) -> Any:
        return self.kubernetes.weft(AGENTS, *arguments, check=check)

    def reports(self, topic: str, text: str) -> None:
        wait_until(lambda: text in self.kubernetes.status(topic), seconds=180)

    def is_whole(self, nodes: int = 3) -> bool:
        now = self.weft("status", check=False)
        return (now.get("nodes_up"), now.get("drives_online"), len(now.get("voters", []))) == (nodes, nodes, 3)

    def wait_until_formed(self) -> None:
        wait_until(lambda: self.kubernetes.secret("weft-credential"), seconds=240)
        wait_until(self.is_whole)

    def credentials(self) -> dict[str, Any]:
        return {own["name"]: own for own in self.weft("credential", "list")}

    def store(self, secret: str, file: Path) -> None:
        text = {"credential.pem": file.read_text()}
        self.kubernetes.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": secret}, "stringData": text})

    def members(self) -> list[str]:
        """Return the nodes whose data directories have anything of a cluster."""
        return sorted(path.parts[-5] for path in self.nodes.directory.glob("n*/var/lib/weft/identity*"))

    def is_driver_ready(self) -> bool:
        pods = [pod for pod in list(self.nodes.pods.values()) if pod.component == "controller"]
        check = [PROGRAM, "csi", "--check", "--endpoint=csi.sock"]
        return any(run(*check, cwd=pod.directory / "socket", check=False).returncode == 0 for pod in pods)

    def is_guarded(self, node: str) -> bool:
        pod = self.kubernetes.pods("guard").get(node)
        if not pod or pod["status"]["phase"] != "Running":
            return False
        budget = self.kubernetes.call(f"/apis/policy/v1/namespaces/weft/poddisruptionbudgets/{pod['metadata']['name']}")
        return bool(budget) and budget["status"]["currentHealthy"] == 1

    def drain(self, node: str) -> subprocess.Popen[str]:
        command = ["kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=5m"]
        return subprocess.Popen(command, env=self.kubernetes.environment, stderr=subprocess.PIPE, text=True)

    def images(self) -> list[str]:
        return sorted(pod["spec"]["containers"][0]["image"] for pod in self.kubernetes.pods("agent").values())

    def restarts(self) -> list[str]:
        return [node for component, node in self.nodes.stopped if component == "agent"]

    def wait_for_rollout(self, image: str) -> None:
        """Wait until all agents run `image`, and check that there are never two without a process."""

        def is_done() -> bool:
            with self.nodes.lock:
                agents = [pod for pod in self.nodes.pods.values() if pod.component == "agent"]
                assert sum(pod.status.get("phase") == "Running" and not pod.is_stopping for pod in agents) >= 2
            return self.images() == [image] * 3

        wait_until(is_done, seconds=300)
        wait_until(self.is_whole)


@pytest.fixture
def chart(tmp_path: Path) -> Iterator[Installation]:
    images = {"weft:test": PROGRAM, "weft:next": PROGRAM, "weft:released": RELEASED_PROGRAM}
    with ControlPlane(tmp_path, controllers=CONTROLLERS) as kubernetes, Nodes(kubernetes, images) as nodes:
        yield Installation(kubernetes, nodes)


def assert_is_blocked(drain: subprocess.Popen[str]) -> None:
    assert drain.stderr and any("disruption budget" in line for line in drain.stderr)
    assert drain.poll() is None


def test_an_installation_forms_a_cluster_and_keeps_its_credentials(chart: Installation, tmp_path: Path) -> None:
    kubernetes = chart.kubernetes
    chart.install(
        "agent.rackLabel=example.org/rack",
        "agent.config.engine.cache_mib=128",
        "agent.config.api_listen=$(NODE_IP):8421",
        "storageClasses.fast.parameters.pool=fast",
    )
    chart.wait_until_formed()
    assert chart.weft("security", "status")["phase"] == "required"
    racks = {node["info"]["name"]: node["info"]["rack"] for node in chart.weft("node", "list")}
    assert racks == {"n1": "r1", "n2": "r2", "n3": "r3"}
    assert listens(address("n2"), 8421)
    assert "cache_mib = 128" in next(chart.nodes.directory.glob("pods/*/configuration/agent.toml")).read_text()
    wait_until(chart.is_driver_ready)

    # The job is YAML, whose values are JSON.
    job = wait_until(lambda: kubernetes.secret("weft-metrics", "scrape-job.yaml")).decode()
    token, authority = (kubernetes.secret("weft-metrics", key).decode() for key in ("token", "ca.crt"))
    assert json.dumps(token) in job and json.dumps(authority) in job and f"{address('n1')}:9420" in job
    request = urllib.request.Request(f"https://{address('n2')}:8421/api/v1/status")
    request.add_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, context=ssl.create_default_context(cadata=authority)) as reply:
        assert json.load(reply)["nodes_up"] == 3

    # A later node waits for its rack. Its drive has data, which stays.
    chart.nodes.add("n4", {"weft.io/storage": "true"})
    drive = chart.nodes.directory / "n4/dev/drive"
    run("mkfs.ext4", "-q", drive)
    logs = chart.nodes.directory / "pods"
    wait_until(lambda: any("give it the label example.org/rack" in log.read_text() for log in logs.glob("*/log")))
    chart.kubectl("label", "node", "n4", "example.org/rack=r4")
    chart.reports("join.n4", "has failed")
    assert "ext4" in run("blkid", drive).stdout
    # As another user, since an agent obeys root on its own machine.
    with open(PROGRAM, "rb") as program:
        init = [f"/proc/self/fd/{program.fileno()}", "init", "--open", "--name=other", "--force"]
        options = {"user": NOBODY, "pass_fds": [program.fileno()], "env": {}, "cwd": "/"}
        stranger = run(*init, f"--agent={address('n4')}:7420", check=False, **options)
    assert "bootstrap secret" in stranger.stderr
    run("fallocate", "--punch-hole", "--length=2G", drive)
    wait_until(lambda: chart.is_whole(4), seconds=180)

    def drivers() -> dict[str, list[str]]:
        return {name: sorted(own["pools"]) for name, own in chart.credentials().items() if own["pools"]}

    assert list(drivers().values()) == [["default"]]
    chart.weft("pool", "create", "fast", "--ec", "2+1")
    wait_until(lambda: ["default", "fast"] in drivers().values())
    revoked = set(drivers())
    for name in revoked:
        chart.weft("credential", "revoke", name, check=False)
    wait_until(lambda: drivers() and not revoked & set(drivers()))
    wait_until(chart.is_driver_ready)

    for secret, role in [("weft-admin", ["administrator"]), ("weft-credential", ["volume-operator", "--pool=default"])]:
        file = tmp_path / f"brief-{secret}.pem"
        chart.weft("credential", "create", file.stem, "--out", file, "--lifetime=60s", "--role", *role)
        chart.kubectl("label", "secret", secret, "app.kubernetes.io/component-")
        chart.store(secret, file)
    first_expiry = time.time() + 60
    wait_until(lambda: time.time() > first_expiry + 2)
    assert kubernetes.secret("weft-credential") != file.read_bytes()
    # A new process has no connection from before the expiry.
    chart.nodes.kill("controller")
    wait_until(chart.is_driver_ready)
    assert chart.credentials()["brief-weft-admin"]["expires_at"] > first_expiry
    assert chart.restarts() == []


def test_no_second_cluster_is_formed_however_the_operator_is_stopped(chart: Installation) -> None:
    kubernetes = chart.kubernetes
    nodes = chart.nodes
    nodes.power_off("n3")
    volume = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]}
    volume["csi"] = {"driver": "csi.weft.io", "volumeHandle": "old"}
    kubernetes.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "old"}, "spec": volume})
    # This stops the operator between forming the cluster and storing the credential.
    policy = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": "deny"}}
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}
    check = {"expression": "object.metadata.name != 'weft-admin'"}
    spec = {"matchConstraints": {"resourceRules": [rule]}, "validations": [check]}
    binding = {"policyName": "deny", "validationActions": ["Deny"]}
    kubernetes.apply(
        policy | {"kind": "ValidatingAdmissionPolicy", "spec": spec},
        policy | {"kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    )
    chart.install()
    chart.reports("cluster", "node n3 may be in a cluster")
    nodes.off.clear()
    chart.reports("cluster", "PersistentVolume old belongs to an earlier cluster")
    assert chart.members() == []
    chart.kubectl("delete", "persistentvolume", "old", "--wait=false")
    chart.kubectl("patch", "persistentvolume", "old", "-p", '{"metadata": {"finalizers": null}}')
    wait_until(lambda: kubernetes.pods("rescue"))
    assert chart.members() == ["n1"] and not kubernetes.secret("weft-admin")
    chart.kubectl("delete", "validatingadmissionpolicybinding", "deny")

    delays = random.Random(1)

    def is_formed_despite_kills() -> bool:
        time.sleep(delays.uniform(0.3, 2))
        nodes.kill("operator")
        return bool(kubernetes.secret("weft-credential"))

    wait_until(is_formed_despite_kills, seconds=240)
    wait_until(chart.is_whole)
    cluster = chart.weft("status")["cluster"]
    wait_until(lambda: kubernetes.secret("weft-metrics", "token"))
    roles = sorted(own["role"] for own in chart.credentials().values())
    assert roles == ["administrator", "read-only", "volume-operator"]
    wait_until(lambda: not kubernetes.pods("rescue"))

    # A new installation finds the cluster again.
    chart.uninstall()
    chart.install()
    wait_until(chart.is_whole)
    assert chart.weft("status")["cluster"] == cluster

    # Agents that have lost everything look new, but Kubernetes remembers.
    chart.uninstall()
    chart.kubectl("delete", "secret", "weft-admin", "weft-credential")
    chart.install("agent.dataDirectory=/elsewhere,agent.drives=null")
    chart.reports("cluster", "it exists, but")
    assert not list(nodes.directory.glob("n*/elsewhere/identity*"))

    # Kubernetes has lost everything and the first node is new, but the other agents remember.
    chart.uninstall()
    chart.kubectl("delete", "secret,configmap", "--selector=app.kubernetes.io/component=cluster")
    shutil.rmtree(nodes.directory / "n1/var/lib/weft")
    chart.install("agent.drives=null")
    wait_until(lambda: all(listens(address(node), 7420) for node in STORAGE))
    chart.reports("cluster", "node n2 may be in a cluster: cannot connect to the agent at 127.0.1.2:7420 (it is not a")
    assert chart.members() == ["n2", "n3"]


def test_drains_and_upgrades_take_turns(chart: Installation) -> None:
    nodes = chart.nodes
    chart.install()
    chart.wait_until_formed()
    chart.weft("volume", "create", "data", "--size", "64MiB")
    wait_until(lambda: all(map(chart.is_guarded, STORAGE)))

    def reserve(node: str) -> bool:
        return chart.weft("node", "ok-to-stop", node, "--reserve", "--holder", "person", check=False)["ok"]

    wait_until(lambda: reserve("n3"))
    first = chart.drain("n1")
    chart.reports("drain.n1", "person")
    assert_is_blocked(first)
    chart.weft("node", "unreserve", "--holder", "person")
    assert first.wait(timeout=120) == 0

    # The drained node still runs, but it may stop at any time.
    second = chart.drain("n2")
    chart.upgrade("image=weft:next")
    chart.reports("upgrade", "n1 is being drained")
    chart.reports("drain.n2", "n1 is being drained")
    assert not reserve("n3")
    nodes.power_off("n1")
    chart.kubectl("uncordon", "n1")
    chart.reports("drain.n2", "Raft group")
    assert_is_blocked(second)
    assert chart.restarts() == []
    nodes.off.clear()
    assert second.wait(timeout=180) == 0
    assert chart.is_guarded("n1") and not chart.is_guarded("n2")

    chart.kubectl("uncordon", "n2")
    chart.wait_for_rollout("weft:next")
    assert sorted(chart.restarts()) == STORAGE
    wait_until(lambda: reserve("n3"))

    # A setting with which no agent starts costs one node, and a rollback restarts only that.
    nodes.stopped.clear()
    chart.upgrade("agent.config.engine.cache_mb=1")
    chart.reports("upgrade", "person")
    chart.weft("node", "unreserve", "--holder", "person")
    chart.reports("upgrade", "2 outdated pods; waits: the agent of n1 does not serve yet")
    chart.kubernetes.helm("rollback", "weft")
    wait_until(lambda: chart.is_whole() and reserve("n3"), seconds=180)
    assert set(chart.restarts()) == {"n1"}

    chart.uninstall()
    assert chart.kubectl("get", "poddisruptionbudgets,pods", "-o", "name").stdout == ""


@pytest.mark.parametrize("is_secure", [True, False])
def test_a_released_installation_is_upgraded(chart: Installation, tmp_path: Path, is_secure: bool) -> None:
    kubernetes = chart.kubernetes
    run("git", "archive", "--output", tmp_path / "chart.tar", f"{FIRST_CHART}:csi/chart", cwd=TOP)
    shutil.unpack_archive(tmp_path / "chart.tar", tmp_path / "released")
    chart.values.write_text(json.dumps({"agent": {"drives": ["/dev/drive"]}, "driver": VALUES["driver"]}))
    chart.install("image=weft:released", *["credentialSecret="] * (not is_secure), chart=tmp_path / "released")
    wait_until(lambda: all(listens(address(node), 7420) for node in STORAGE))
    first, others = AGENTS.split(",", 1)
    cluster = chart.weft(
        "init", "--name=prod", "--agent", first, "--join", others, "--secure" if is_secure else "--open"
    )
    wait_until(chart.is_whole)
    chart.weft("volume", "create", "data", "--size", "64MiB", "--ec", "2+1")
    if is_secure:
        driver = tmp_path / "csi.pem"
        chart.weft("credential", "create", "csi", "--out", driver, "--role=volume-operator", "--pool=default")
        chart.store("weft-credential", driver)

    chart.upgrade("image=weft:next")
    if is_secure:
        chart.reports("cluster", "managed by hand")
        assert chart.restarts() == [] and not kubernetes.pods("guard")
        assert kubernetes.secret("weft-bootstrap", "secret")
        chart.store("weft-admin", Path(cluster["credential"]))
    chart.wait_for_rollout("weft:next")
    assert sorted(chart.restarts()) == STORAGE
    assert chart.weft("status")["cluster"] == cluster["cluster"]
    assert chart.weft("upgrade", "status")["level"] == 8
    wait_until(chart.is_driver_ready)
    if is_secure:
        assert kubernetes.secret("weft-credential") == driver.read_bytes()

    # The guards keep two drains apart.
    wait_until(lambda: all(map(chart.is_guarded, STORAGE)))
    assert chart.drain("n2").wait(timeout=120) == 0
    second = chart.drain("n1")
    chart.reports("drain.n1", "n2 is being drained")
    assert_is_blocked(second)
    chart.kubectl("uncordon", "n2")
    assert second.wait(timeout=120) == 0
    chart.add("n4")
    wait_until(lambda: chart.is_whole(4))
