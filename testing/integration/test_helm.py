"""The Helm chart in a real API server. No kubelet runs, so its commands are tried by themselves."""

import json
import shutil
import subprocess
import urllib.request

import pytest
import yaml
from conftest import PROGRAM, TOP, run, wait_until
from kube_control_plane import CHART, IMAGES, ControlPlane

CONTROLLER = "system:serviceaccount:weft:weft-controller"


@pytest.fixture
def kubernetes(tmp_path):
    """Return the environment for kubectl and helm."""
    with ControlPlane(tmp_path) as control_plane:
        yield control_plane.environment


def test_the_chart_is_installed_upgraded_and_removed(kubernetes, tmp_path):
    def kubectl(*arguments, **options):
        return run("kubectl", *arguments, env=kubernetes, **options).stdout

    def containers(kind, name):
        pod = json.loads(kubectl("get", kind, name, "-o", "json"))["spec"]["template"]["spec"]
        return {container["name"]: container for container in pod.get("initContainers", []) + pod["containers"]}

    assert "set image" in run("helm", "template", CHART, "--set", "sidecars.repository=s", check=False).stderr
    run("helm", "lint", "--strict", CHART, *IMAGES)
    values = tmp_path / "values.json"
    agent = {"drives": ["/dev/absent"], "api": True, "bootstrapSecret": "bootstrap", "clusterKeySecret": "keys"}
    # Otherwise the setup reads its node's zone, which it can do only in a pod.
    agent["config"] = {"rack": "east"}
    fast = {"parameters": {"ec": "2+1", "encrypt": True, "maxIops": 2000000}}
    gold = {"parameters": {"maxIops": 2000000}}
    classes = {"storageClasses": {"fast": fast}, "volumeAttributesClasses": {"gold": gold}}
    values.write_text(json.dumps({"agent": agent, **classes}))
    run("helm", "install", "weft", CHART, "--create-namespace", "-f", values, *IMAGES, env=kubernetes)
    rendered = run("helm", "template", "weft", CHART, "-f", values, *IMAGES, env=kubernetes).stdout
    kubectl("apply", "--dry-run=server", "--validate=strict", "-f", "-", input=rendered)
    parameters = json.loads(kubectl("get", "storageclass", "fast", "-o", "json"))["parameters"]
    assert parameters == {"ec": "2+1", "encrypt": "true", "maxIops": "2000000"}
    gold = json.loads(kubectl("get", "volumeattributesclasses.v1.storage.k8s.io", "gold", "-o", "json"))
    limits = {"maxIops": "2000000", "maxBandwidth": "off", "burstMs": "100", "weight": "100"}
    assert (gold["driverName"], gold["parameters"]) == ("csi.weft.io", limits)
    # Older sidecars know only v1beta1. With an explicit feature gate, newer ones would need Kubernetes 1.34.
    for name, major in [("provisioner", 6), ("resizer", 2)]:
        sidecar = containers("deployment", "weft-controller")[name]
        assert int(sidecar["image"].split(":v")[1].split(".")[0]) >= major
        assert not any("feature-gates" in word for word in sidecar["args"])
    assert "metrics-listen" not in rendered
    assert "--extra-create-metadata" in containers("deployment", "weft-controller")["provisioner"]["args"]
    for question, answer in [
        ("watch volumeattributesclasses", "yes"),
        ("create persistentvolumes", "yes"),
        ("patch volumeattachments --subresource=status", "yes"),
        ("update leases", "yes"),
        ("get secrets", "yes"),
        ("get secrets --namespace=default", "no"),
        ("create pods", "no"),
    ]:
        assert kubectl("auth", "can-i", "--as", CONTROLLER, *question.split(), check=False).strip() == answer, question

    def command(container):
        """Return its command, with its paths moved and its variables filled in as a kubelet does."""
        words = container["args"]
        fields = {"spec.nodeName": "a.example", "status.hostIP": "127.0.0.1", "status.podIP": "127.0.0.1"}
        for variable in container.get("env", []):
            value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            words = [word.replace(f"$({variable['name']})", value) for word in words]
        return [PROGRAM, *(word.replace("=/", f"={tmp_path}/") for word in words)]

    setup = containers("daemonset", "weft-agent")["setup"]
    mounts = {mount["name"]: tmp_path / mount["mountPath"].lstrip("/") for mount in setup["volumeMounts"]}
    mounts["bootstrap"].mkdir(parents=True)
    (mounts["bootstrap"] / "secret").write_text("0123456789abcdef" * 2)
    (mounts["bootstrap"] / "secret").chmod(0o400)
    run(*command(setup))
    config = json.loads(run(PROGRAM, "--json", "config", "check", tmp_path / "etc/weft/agent.toml").stdout)["config"]
    assert (config["name"], config["api_listen"], len(config["drive"])) == ("a.example", "127.0.0.1:8420", 1)
    assert config["rack"] == "east"
    assert config["encryption"]["key_file"].endswith("/etc/weft-keys/keys")

    outside = ["--set", "agent.enabled=false,cluster={127.0.0.1:7420},credentialSecret="]
    outside += ["--set", "driver.metrics.controllerPort=9421,driver.metrics.nodePort=9421"]
    run("helm", "upgrade", "weft", CHART, *IMAGES, *outside, env=kubernetes)
    assert kubectl("get", "daemonsets", "-o", "name").split() == ["daemonset.apps/weft-node"]
    (tmp_path / "csi").mkdir()
    for kind, name, socket in [
        ("daemonset", "weft-node", "var/lib/kubelet/plugins/csi.weft.io/csi.sock"),
        ("deployment", "weft-controller", "csi/csi.sock"),
    ]:
        container = containers(kind, name)["driver"]
        driver = subprocess.Popen(command(container))
        try:
            wait_until(lambda socket=socket, driver=driver: (tmp_path / socket).exists() or driver.poll() is not None)
            probe = run(*command({"args": container["readinessProbe"]["exec"]["command"][1:]}), check=False)
            with urllib.request.urlopen(f"http://127.0.0.1:{container['ports'][0]['containerPort']}/metrics") as reply:
                assert f"weft_csi_ready {int(probe.returncode == 0)}" in reply.read().decode().splitlines()
            # No cluster runs. Whether the node is ready depends on this machine's kernel.
            assert kind == "daemonset" or "is not ready" in probe.stderr
        finally:
            driver.terminate()
        assert driver.wait() == 0

    snapshots = run("helm", "template", CHART, *IMAGES, "--set", "driver.snapshots=true").stdout
    assert "kind: VolumeSnapshotClass" in snapshots and "csi-snapshotter" in snapshots
    run("helm", "uninstall", "weft", env=kubernetes)
    assert kubectl("get", "csidrivers,storageclasses,deployments,daemonsets", "-o", "name") == ""


def test_values_that_cannot_work_are_refused():
    for values, remedy in [
        ("agent.config.name=a", "remove agent.config.name"),
        ("agent.config.data_dir=/a", "use agent.dataDirectory"),
        ("agent.config.control_listen=0.0.0.0:7421", "needs port 7420"),
        ("agent.config.rack=a,agent.rackLabel=b", "set either"),
        ("driver.groupSnapshots=true", "needs driver.snapshots"),
        ("storageClasses.weft.reclaimpolicy=Retain", "reclaimpolicy' not allowed"),
        ("storageClasses.weft.volumeBindingMode=Later", "WaitForFirstConsumer"),
        ("driver.snapshot=true", "snapshot' not allowed"),
        ("driver.snapshotMetadata=true", "needs driver.snapshots"),
        ("volumeAttributesClasses.gold.parameters.ec=2+1", "maxIops"),
        ("volumeAttributesClasses.gold=null", "at least one parameter"),
    ]:
        assert remedy in run("helm", "template", CHART, *IMAGES, "--set", values, check=False).stderr


def rendered_pod(template, *options, chart=CHART):
    rendered = run("helm", "template", chart, *IMAGES, f"--show-only=templates/{template}.yaml", *options).stdout
    (daemons,) = (own for own in yaml.safe_load_all(rendered) if own["kind"] == "DaemonSet")
    return daemons["spec"]["template"]["spec"]


def test_the_agents_pod_serves_shares_unless_they_are_off():
    pod = rendered_pod("agents", "--set=driver.kubeletDirectory=/k")
    agent, shares = pod["containers"]
    assert (agent["name"], shares["args"][:2]) == ("agent", ["share", "serve"])
    # The service finds the agent's socket by the network and the configuration's path.
    assert pod["hostNetwork"] and agent["args"][1] in shares["args"]
    assert agent["volumeMounts"][0] in shares["volumeMounts"]
    assert shares["securityContext"]["privileged"] and "readinessProbe" not in shares
    paths = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in pod["volumes"]}
    mounts = {paths[mount["name"]]: mount for mount in shares["volumeMounts"]}
    assert {"/dev", "/lib/modules"} <= mounts.keys()
    state = mounts["/k/plugins/csi.weft.io/shares"]
    assert state["mountPropagation"] == "Bidirectional" and f"--state-dir={state['mountPath']}/state" in shares["args"]

    without = rendered_pod("agents", "--set=agent.shares=false")
    assert without["containers"] == [agent] and "share-" not in json.dumps(without["volumes"])


def test_the_share_service_leaves_a_guaranteed_pod_its_class():
    def resources(values):
        return rendered_pod("agents", "--set", values)["containers"][1]["resources"]

    for values in ["agent.resources=null", "agent.resources.limits.memory=4Gi"]:
        assert list(resources(values)) == ["requests"]
    fixed = resources("agent.resources.limits.cpu=1,agent.resources.limits.memory=2Gi")
    assert fixed["requests"] == fixed["limits"] and set(fixed["limits"]) == {"cpu", "memory"}
    assert resources("agent.shareResources.requests.cpu=2") == {"requests": {"cpu": 2}}


def test_the_node_driver_mounts_shares_from_the_nodes_address():
    pod = rendered_pod("node")
    driver = pod["containers"][0]
    assert pod["hostNetwork"] and driver["securityContext"]["privileged"]
    assert "--node-address=$(NODE_IP)" in driver["args"]
    assert {"name": "NODE_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}} in driver["env"]


def test_the_reused_values_of_the_previous_release_turn_shares_on(tmp_path):
    # With --reuse-values, the earlier chart's values take the place of this chart's.
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "values.yaml").write_text(run("git", "show", "1204ebcf:csi/chart/values.yaml", cwd=TOP).stdout)
    assert rendered_pod("agents", chart=chart)["containers"][1] == rendered_pod("agents")["containers"][1]


def test_only_a_secure_cluster_of_the_charts_own_agents_is_formed():
    def render(values):
        return run("helm", "template", CHART, *IMAGES, "--set", values).stdout

    assert "--form=prod" in render("operator.clusterName=prod")
    for values in ["operator.formCluster=false", "cluster={10.0.0.1:7420}", "credentialSecret="]:
        rendered = render(values)
        assert "component: operator" in rendered and "--form" not in rendered
        assert "--bootstrap-secret-file" in rendered
    for values in ["operator.enabled=false", "agent.enabled=false,cluster={10.0.0.1:7420}"]:
        assert "component: operator" not in render(values)


def test_the_prometheus_operator_gets_a_monitor_with_the_token_if_it_is_installed():
    def has_monitor(*options):
        rendered = run("helm", "template", "weft", CHART, *IMAGES, *options).stdout
        return "kind: ServiceMonitor" in rendered and "{name: weft-metrics, key: token}" in rendered

    installed = "--api-versions=monitoring.coreos.com/v1/ServiceMonitor"
    assert has_monitor(installed)
    assert not has_monitor() and not has_monitor(installed, "--set=agent.serviceMonitor=false")


def test_group_snapshots_have_their_feature_gate_class_and_rights():
    parts = ["CSIVolumeGroupSnapshot=true", "kind: VolumeGroupSnapshotClass", "volumegroupsnapshotcontents/status"]
    for is_on in [False, True]:
        values = f"driver.snapshots=true,driver.groupSnapshots={json.dumps(is_on)}"
        rendered = run("helm", "template", CHART, *IMAGES, "--set", values).stdout
        assert [part in rendered for part in parts] == [is_on] * len(parts)


def test_the_snapshotter_and_its_class_follow_the_clusters_group_snapshot_api():
    def render(served, values=""):
        options = [f"--api-versions=groupsnapshot.storage.k8s.io/{version}" for version in served]
        values = f"driver.snapshots=true,driver.groupSnapshots=true{values}"
        return run("helm", "template", CHART, *IMAGES, *options, "--set", values).stdout

    for served, values, release, api in [
        ([], "", "v8.6.0", "v1"),
        (["v1beta1"], "", "v8.3.0", "v1beta1"),
        (["v1beta1", "v1beta2"], "", "v8.5.0", "v1beta2"),
        (["v1", "v1beta1", "v1beta2"], "", "v8.6.0", "v1"),
        (["v1", "v1beta2"], ",sidecars.snapshotter=csi-snapshotter:v8.4.0", "v8.4.0", "v1beta2"),
    ]:
        rendered = render(served, values)
        assert f"csi-snapshotter:{release}" in rendered and f"groupsnapshot.storage.k8s.io/{api}\n" in rendered
    assert "CSIVolumeGroupSnapshot=false" in render([], ",driver.groupSnapshots=false")


def define(kubernetes, group, kind, version):
    """Add a cluster-wide kind that takes any contents."""
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group,
            "scope": "Cluster",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": True, "storage": True, "schema": schema}],
        },
    }
    run("kubectl", "create", "-f", "-", input=json.dumps(definition), env=kubernetes)
    run("kubectl", "wait", "--for=condition=Established", f"crd/{plural}.{group}", env=kubernetes)


def test_an_upgrade_keeps_the_certificate_and_what_kubernetes_cannot_change(kubernetes):
    def get(kind, name):
        return json.loads(run("kubectl", "get", kind, name, "-o", "json", env=kubernetes).stdout)

    def helm(command, values):
        return run("helm", command, "weft", CHART, *IMAGES, "--create-namespace", "--set", values, env=kubernetes)

    define(kubernetes, "snapshot.storage.k8s.io", "VolumeSnapshotClass", "v1")
    define(kubernetes, "cbt.storage.k8s.io", "SnapshotMetadataService", "v1beta1")
    define(kubernetes, "cdi.kubevirt.io", "StorageProfile", "v1beta1")
    values = "driver.snapshots=true,driver.snapshotMetadata=true,kubevirt.storageProfiles=true"
    values += ",storageClasses.late.volumeBindingMode=WaitForFirstConsumer"
    helm("install", values)
    assert get("storageclass", "late")["volumeBindingMode"] == "WaitForFirstConsumer"
    preferred = get("storageprofile", "late")["spec"]["claimPropertySets"][0]
    assert preferred == {"accessModes": ["ReadWriteMany"], "volumeMode": "Block"}
    service = get("snapshotmetadataservice", "csi.weft.io")["spec"]
    assert service["address"] == "weft-snapshot-metadata.weft.svc:6443"
    assert service["caCert"] == get("secret", "weft-snapshot-metadata")["data"]["ca.crt"]
    assert run("kubectl", "auth", "can-i", "--as", CONTROLLER, "create", "tokenreviews", env=kubernetes)

    # As an earlier chart has made it.
    owner = {"meta.helm.sh/release-name": "weft", "meta.helm.sh/release-namespace": "weft"}
    metadata = {"name": "gold", "labels": {"app.kubernetes.io/managed-by": "Helm"}, "annotations": owner}
    gold = {"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttributesClass", "metadata": metadata}
    gold |= {"driverName": "csi.weft.io", "parameters": {"maxIops": "500"}}
    run("kubectl", "create", "-f", "-", input=json.dumps(gold), env=kubernetes)
    values += ",volumeAttributesClasses.gold.parameters.maxIops=500"
    notes = helm("upgrade", values + ",storageClasses.weft.volumeBindingMode=WaitForFirstConsumer").stdout
    assert "weft keeps the volumeBindingMode Immediate" in notes and "gold does not lift" in notes
    assert get("volumeattributesclass", "gold")["parameters"] == {"maxIops": "500"}
    assert get("snapshotmetadataservice", "csi.weft.io")["spec"] == service
