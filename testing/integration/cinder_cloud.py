"""Configures and starts `cinder_services.py` on a cluster, and calls Cinder's API as Nova and an administrator do."""

import contextlib
import json
import sqlite3
import subprocess
import sys
import uuid
from pathlib import Path

import requests
from conftest import listens, wait_until
from weft_cinder.client import Client, path

PORT = 8776
BACK_END = "host@weft#weft"
HEADERS = {
    "X-Auth-Token": f"{uuid.uuid4().hex}:{uuid.uuid4().hex}",
    "X-Roles": "admin,member,reader",
    "X-Service-Roles": "service",
    "OpenStack-API-Version": "volume 3.70",
}
BUSY = {"creating", "deleting", "downloading", "extending", "managing", "retyping", "reverting", "unmanaging"}

PIPELINE = """
[composite:osapi_volume]
use = egg:Paste#urlmap
/v3 = v3

[pipeline:v3]
pipeline = faults noauth api

[filter:faults]
paste.filter_factory = cinder.api.middleware.fault:FaultWrapper.factory

[filter:noauth]
paste.filter_factory = cinder.api.middleware.auth:NoAuthMiddleware.factory

[app:api]
paste.app_factory = cinder.api.v3.router:APIRouter.factory
"""

CONFIGURATION = """
[DEFAULT]
host = host
state_path = {directory}
transport_url = fake://
rpc_response_timeout = 300
auth_strategy = noauth
api_paste_config = {directory}/paste.ini
osapi_volume_listen = 127.0.0.1
osapi_volume_listen_port = {port}
scheduler_driver_init_wait_time = 1
scheduler_max_attempts = 1
# Services in one process share an ID, so only one of them sends heartbeats.
service_down_time = 86400
quota_volumes = -1
quota_snapshots = -1
enabled_backends = weft

[database]
connection = sqlite:///{directory}/cinder.sqlite
sqlite_synchronous = false

[key_manager]
backend = cinder.keymgr.conf_key_mgr.ConfKeyManager
fixed_key = {key}

[oslo_concurrency]
lock_path = {directory}

[weft]
volume_driver = weft_cinder.driver.WeftDriver
volume_backend_name = weft
weft_api_urls = https://127.0.1.1:8420,https://127.0.1.2:8420
weft_token = {token}
weft_ca_file = {authority}
"""


class Cloud:
    """Volumes, snapshots, types and attachments are given by their IDs."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.weft = Client(["https://127.0.1.1:8420"], cluster.token, str(cluster.authority), "weft")
        self.directory = cluster.directory / "cinder"
        self.directory.mkdir()
        token = cluster.credential("cinder", "--role", "volume-operator", "--pool", "default")
        values = {"directory": self.directory, "port": PORT, "key": "11" * 32, "authority": cluster.authority}
        (self.directory / "cinder.conf").write_text(CONFIGURATION.format(token=token, **values))
        (self.directory / "paste.ini").write_text(PIPELINE)
        (self.directory / "events").touch()

    def start(self):
        command = [sys.executable, Path(__file__).with_name("cinder_services.py"), self.directory]
        with open(self.directory / "output", "a") as output:
            self.process = subprocess.Popen(command, stdout=output, stderr=output)
        wait_until(lambda: self.process.poll() is not None or listens("127.0.0.1", PORT), seconds=300)
        assert self.process.poll() is None, self.log()
        wait_until(lambda: self.call("GET", "/scheduler-stats/get_pools")["pools"])

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return (self.directory / "output").read_text()

    def events(self, kind, **fields):
        lines = (self.directory / "events").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event.items() >= ({"kind": kind} | fields).items()]

    @contextlib.contextmanager
    def paused(self, method):
        """Keep Cinder from recording what this method of the driver has done."""
        pause = self.directory / f"pause-{method}"
        pause.touch()
        try:
            yield
        finally:
            pause.unlink()

    def sql(self, statement, *values):
        with contextlib.closing(sqlite3.connect(self.directory / "cinder.sqlite", timeout=120)) as database, database:
            return database.execute(statement, values).fetchall()

    def request(self, method, target, body=None):
        with requests.Session() as session:
            session.trust_env = False
            url = f"http://127.0.0.1:{PORT}/v3{target}"
            return session.request(method, url, json=body, headers=HEADERS, timeout=300)

    def call(self, method, target, body=None):
        response = self.request(method, target, body)
        assert response.ok, f"{method} {target}: {response.text}"
        return response.json() if response.content else None

    def settled(self, identifier, kind="volume"):
        """Wait for the end of an operation, and return the object. Its status is `gone` if it was deleted."""

        def read():
            response = self.request("GET", f"/{kind}s/{identifier}")
            found = {"status": "gone"} if response.status_code == 404 else response.json()[kind]
            return found["status"] not in BUSY and not found["status"].endswith("_managing_deleting") and found

        return wait_until(read)

    def act(self, volume, action, **arguments):
        self.call("POST", f"/volumes/{volume}/action", {action: arguments})
        return self.settled(volume)

    def volume_type(self, qos=None, multiattach=False, **specs):
        extra = {"volume_backend_name": "weft"} | {f"weft:{name}": str(value) for name, value in specs.items()}
        extra |= {"multiattach": "<is> True"} if multiattach else {}
        new = {"name": str(uuid.uuid4()), "extra_specs": extra}
        identifier = self.call("POST", "/types", {"volume_type": new})["volume_type"]["id"]
        if qos:
            self.associate(identifier, qos)
        return identifier

    def associate(self, volume_type, qos):
        new = {"name": str(uuid.uuid4()), "consumer": "back-end"} | {key: str(value) for key, value in qos.items()}
        identifier = self.call("POST", "/qos-specs", {"qos_specs": new})["qos_specs"]["id"]
        self.call("GET", f"/qos-specs/{identifier}/associate?vol_type_id={volume_type}")

    def create(self, volume_type=None, size=1, status="available", **source):
        volume = self.call("POST", "/volumes", {"volume": {"size": size, "volume_type": volume_type} | source})
        assert self.settled(volume["volume"]["id"])["status"] == status
        return volume["volume"]["id"]

    def manage(self, reference, volume_type=None, status="available"):
        new = {"host": BACK_END, "ref": reference, "volume_type": volume_type}
        volume = self.call("POST", "/manageable_volumes", {"volume": new})["volume"]["id"]
        # Cinder's API shows the status `error_managing` as `error`.
        assert self.settled(volume)["status"] == status
        return volume

    def snapshot(self, volume):
        snapshot = self.call("POST", "/snapshots", {"snapshot": {"volume_id": volume}})["snapshot"]["id"]
        assert self.settled(snapshot, "snapshot")["status"] == "available"
        return snapshot

    def retype(self, volume, volume_type, policy="never"):
        """Return whether the volume has the type afterwards."""
        self.act(volume, "os-retype", new_type=volume_type, migration_policy=policy)
        return self.settled(volume)["volume_type_id"] == volume_type

    def delete(self, identifier, kind="volume"):
        """Return the status afterwards."""
        self.call("DELETE", f"/{kind}s/{identifier}")
        return self.settled(identifier, kind)["status"]

    def reserve(self, volume):
        new = {"volume_uuid": volume, "instance_uuid": str(uuid.uuid4())}
        return self.call("POST", "/attachments", {"attachment": new})["attachment"]["id"]

    def connect(self, attachment, host):
        """Return the connection data. All instances on a host have equal connectors, as they can under Nova."""
        connector = {"nqn": host, "ip": "127.0.0.1", "host": host.rpartition(":")[2], "mountpoint": "/dev/vdb"}
        updated = self.call("PUT", f"/attachments/{attachment}", {"attachment": {"connector": connector}})
        self.call("POST", f"/attachments/{attachment}/action", {"os-complete": None})
        return updated["attachment"]["connection_info"]

    def attach(self, volume, host):
        attachment = self.reserve(volume)
        self.connect(attachment, host)
        return attachment

    def detach(self, attachment):
        self.call("DELETE", f"/attachments/{attachment}")

    def name(self, volume):
        """Return a volume's name in Weft."""
        return f"volume-{self.settled(volume)['os-vol-mig-status-attr:name_id'] or volume}"

    def info(self, volume):
        return self.weft.call("GET", path("volumes", self.name(volume)))

    def hosts(self, volume):
        return self.info(volume)["allowed_hosts"]

    def names(self):
        """Return the names of Weft's volumes and snapshots."""
        return {item["name"] for kind in ("/volumes", "/snapshots") for item in self.weft.items(kind)}
