"""Runs Cinder's API, scheduler and volume service in one process: `cinder_services.py DIRECTORY`.

The directory has `cinder.conf`. The machine has no NVMe host, Glance or Keystone, so Cinder's own copies are recorded
and not made, and an image stands for the snapshot with the same ID. Files in the directory control the rest:

    pause-METHOD    while it exists, calls of this method of the driver wait before they return to Cinder
    events          gets a line of JSON for each pause, copy and check of a deferred revocation
"""

# First, because it patches the standard library for eventlet.
from cinder import monkey_patch

monkey_patch.patch()

# ruff: noqa: E402
import json
import sys
import threading
import time
from pathlib import Path
from unittest import mock

from cinder import objects

objects.register_all()

# Registers the roles of service tokens, with which the tests detach as Nova does.
import keystonemiddleware.auth_token  # noqa: F401
from cinder import rpc, service
from cinder.common import config
from cinder.db import migration
from cinder.image import glance
from cinder.volume import manager, volume_utils
from oslo_log import log
from weft_cinder import access, driver

DIRECTORY = Path(sys.argv[1])


def record(kind, **fields):
    with open(DIRECTORY / "events", "a") as events:
        print(json.dumps({"kind": kind} | fields), file=events)


def allow_pause(name):
    method = getattr(driver.WeftDriver, name)
    pause = DIRECTORY / f"pause-{name}"

    def paused(self, volume, *arguments, **options):
        result = method(self, volume, *arguments, **options)
        if pause.exists():
            record(name, volume=volume.id)
        while pause.exists():
            time.sleep(0.05)
        return result

    setattr(driver.WeftDriver, name, paused)


def record_checks():
    settle = access.Access._settle

    def recorded(self, volume_id, *arguments):
        result = settle(self, volume_id, *arguments)
        record("check", volume=volume_id)
        return result

    access.Access._settle = recorded


def replace_copies():
    def connect(self, connection):
        return {"conn": connection, "device": {"path": connection["data"]["vol_uuid"]}, "connector": mock.Mock()}

    def show_image(self, context, image_id):
        mapping = {"source_type": "snapshot", "boot_index": 0, "volume_size": 1, "snapshot_id": image_id}
        return {"id": image_id, "status": "active", "size": 0, "properties": {"block_device_mapping": [mapping]}}

    manager.VolumeManager._connect_device = connect
    volume_utils.brick_get_connector_properties = lambda *_: {"nqn": "nqn.2026-01.test:cinder", "ip": "127.0.0.1"}
    volume_utils.brick_attach_volume_encryptor = volume_utils.brick_detach_volume_encryptor = lambda *_: None
    volume_utils.copy_volume = lambda source, target, *_, sparse: record("copy", target=target, sparse=sparse)
    glance.GlanceImageService.show = show_image


def main():
    config.CONF(["--config-file", str(DIRECTORY / "cinder.conf")], project="cinder")
    log.setup(config.CONF, "cinder")
    migration.db_sync()
    rpc.init(config.CONF)
    for name in ("initialize_connection", "terminate_connection"):
        allow_pause(name)
    record_checks()
    replace_copies()
    service.Service.create(binary="cinder-volume", host="host@weft", service_name="weft", coordination=True).start()
    service.Service.create(binary="cinder-scheduler").start()
    api = service.WSGIService("osapi_volume")
    api.start()
    threading.Event().wait()


if __name__ == "__main__":
    main()
