"""The chart under a real kubelet with containerd, on one node that attaches with FUSE. Run it in `kubelet-machine`."""

import json
import os
import re
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import run, wait_until
from kube_control_plane import CHART, IMAGES, ControlPlane
from kubelet_images import SIDECARS, write_archive

NODE = "10.250.0.1"
# The address of the Service `kubernetes`.
API_SERVER = "10.96.0.1"
SOCKET = "/run/containerd/containerd.sock"
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/busybox:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/run/cni-networks"}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": f"unix://{SOCKET}",
    "cgroupDriver": "cgroupfs",
    "failCgroupV1": False,
    "failSwapOn": False,
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "makeIPTablesUtilChains": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
    "enableServer": False,
    "clusterDNS": [NODE],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "volumePluginDir": "/var/lib/kubelet/flex",
}


def serve_names(listener: socket.socket) -> None:
    """Stand in for the cluster's DNS and kube-proxy: the agents' Service is the node, and no other name exists."""
    while True:
        query, peer = listener.recvfrom(512)
        question = query[12 : query.index(b"\0", 12) + 5]
        is_known = question.startswith(b"\x0bweft-agents\x04weft\x03svc\x07cluster\x05local\0")
        has_address = is_known and question.endswith(b"\0\1\0\1")
        header = query[:2] + bytes([0x85, 0x80 if is_known else 0x83, 0, 1, 0, has_address, 0, 0, 0, 0])
        record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(NODE)
        listener.sendto(header + question + record * has_address, peer)


def start_node(kubernetes: ControlPlane) -> None:
    directory = kubernetes.directory
    network = {
        "type": "ptp",
        "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]},
    }
    Path("/run/cni-networks").mkdir()
    Path("/run/cni-networks/pods.conf").write_text(json.dumps({"cniVersion": "0.4.0", "name": "pods", **network}))
    (directory / "containerd.toml").write_text(CONTAINERD)
    kubernetes.spawn("containerd", {"config": directory / "containerd.toml"})
    values = (CHART / "values.yaml").read_text()
    tags = {role: "sidecars/" + re.findall(rf"^  {role}: (\S+)", values, re.MULTILINE)[0] for role in SIDECARS}
    write_archive(directory / "images.tar", tags)
    wait_until(Path(SOCKET).exists)
    run("ctr", "--namespace=k8s.io", "images", "import", directory / "images.tar")
    (directory / "images.tar").unlink()
    (directory / "kubelet.json").write_text(json.dumps(KUBELET))
    options = {"config": directory / "kubelet.json", "kubeconfig": kubernetes.config, "node-ip": NODE}
    kubernetes.spawn("kubelet", options)
    wait_until(lambda: kubernetes.call("/api/v1/nodes/node1"))
    kubernetes.kubectl("wait", "--for=condition=Ready", "node/node1", "--timeout=2m")


@pytest.fixture
def kubernetes(tmp_path: Path) -> Iterator[ControlPlane]:
    assert "KUBELET_MACHINE" in os.environ, "run this test with `.ci/full kubelet`"
    run("ip", "link", "add", "node", "type", "veth", "peer", "name", "unused")
    for command in [f"address add {NODE}/24 dev node", f"address add {API_SERVER}/32 dev node"]:
        run("ip", *command.split())
    for link in ["node", "unused"]:
        run("ip", "link", "set", link, "up")
    listener = socket.socket(type=socket.SOCK_DGRAM)
    listener.bind((NODE, 53))
    threading.Thread(target=serve_names, args=[listener], daemon=True).start()
    with ControlPlane(tmp_path, API_SERVER, 443, controllers="*") as kubernetes:
        try:
            start_node(kubernetes)
            yield kubernetes
        finally:
            print(kubernetes.kubectl("get", "pods,events", check=False).stdout)
            for log in Path("/var/log/pods").glob("*/*/*.log"):
                print(f"--- {log}", *log.read_text().splitlines()[-15:], sep="\n")
            # Loop devices belong to the whole machine, so those of a failed run would outlive it.
            for volume in kubernetes.call("/api/v1/persistentvolumes")["items"]:
                for device in json.loads(run("losetup", "--json").stdout or "{}").get("loopdevices", []):
                    if volume["metadata"]["name"] in (device["back-file"] or ""):
                        run("losetup", "--detach", device["name"], check=False)


def run_pod(kubernetes: ControlPlane, name: str, script: str) -> str:
    """Run a script as a user without privileges, with the claim at /data. Return what it has printed."""
    container = {"name": "main", "image": "busybox:test", "command": ["/bin/busybox", "sh", "-ec", script]}
    container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    spec: dict[str, Any] = {"restartPolicy": "Never", "containers": [container]}
    spec["securityContext"] = {"runAsUser": 1000, "fsGroup": 1000}
    spec["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    kubernetes.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    def phase() -> str:
        return kubernetes.call(f"pods/{name}")["status"]["phase"]

    wait_until(lambda: phase() in ["Succeeded", "Failed"], seconds=300)
    log = next(Path("/var/log/pods").glob(f"weft_{name}_*/main/0.log")).read_text()
    assert phase() == "Succeeded", log
    kubernetes.kubectl("delete", "pod", name)
    wait_until(lambda: not kubernetes.call("/apis/storage.k8s.io/v1/volumeattachments")["items"])
    return "\n".join(line.split(" ", 3)[3] for line in log.splitlines())


def test_a_pod_writes_to_a_cluster_that_the_chart_has_formed(kubernetes: ControlPlane) -> None:
    def weft(*arguments: str) -> Any:
        return kubernetes.weft(f"{NODE}:7420", *arguments)

    Path("/var/lib/weft").mkdir()
    drives = ["/var/lib/weft/drive0", "/var/lib/weft/drive1"]
    run("truncate", "--size=2G", *drives)
    kubernetes.kubectl("label", "node", "node1", "weft.io/storage=true", "topology.kubernetes.io/zone=west")
    values = [
        "agent.drives={" + ",".join(drives) + "}",
        "driver.attach=fuse",
        "driver.controllerReplicas=1",
    ]
    settings = [f"--set={value}" for value in values]
    kubernetes.helm("install", "weft", CHART, "--create-namespace", "--wait", "--timeout=6m", *IMAGES, *settings)
    assert weft("security", "status")["phase"] == "required"
    assert weft("node", "show", "node1")["info"]["rack"] == "west"

    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": "weft"}
    claim["resources"] = {"requests": {"storage": "128Mi"}}
    kubernetes.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim})
    checksum = "busybox sha256sum /data/file"
    written = run_pod(kubernetes, "writer", f"busybox head -c 8388608 /dev/urandom > /data/file; {checksum}")
    assert re.fullmatch(r"[0-9a-f]{64}  /data/file", written)
    assert [volume["info"]["labels"] for volume in weft("volume", "list")] == [{"claim": "data", "namespace": "weft"}]

    # The image lacks the programs for shares. The share service says so, and keeps running.
    log = next(Path("/var/log/pods").glob("weft_weft-agent-*/shares/0.log"))
    wait_until(lambda: "this node cannot serve shares" in log.read_text())
    (pod,) = kubernetes.pods("agent").values()
    (shares,) = (own for own in pod["status"]["containerStatuses"] if own["name"] == "shares")
    assert shares["ready"] and shares["restartCount"] == 0

    # The only node can never be spared.
    guards = "--pod-selector=app.kubernetes.io/component=guard"
    drain = kubernetes.kubectl("drain", "node1", guards, "--timeout=8s", check=False)
    assert drain.returncode != 0 and "disruption budget" in drain.stderr
    wait_until(lambda: "Raft group" in kubernetes.status("drain.node1"))
    kubernetes.kubectl("uncordon", "node1")

    # The data comes from the drives, through a new agent.
    kubernetes.kubectl("delete", "pod", "--selector=app.kubernetes.io/component=agent")
    assert run_pod(kubernetes, "reader", checksum) == written
    kubernetes.kubectl("delete", "persistentvolumeclaim", "data")
    wait_until(lambda: not kubernetes.call("/api/v1/persistentvolumes")["items"])
    assert weft("volume", "list") == []
    kubernetes.helm("uninstall", "weft")
    wait_until(lambda: not kubernetes.call("pods")["items"])
