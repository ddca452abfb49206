"""The Cinder driver with Cinder's own objects and database, against a secure cluster."""

import hashlib
import os
import uuid

import pytest

# First, because it patches the standard library for eventlet.
from cinder.tests.unit import test, utils

# isort: split
from cinder import context, exception, objects
from cinder.volume import configuration, volume_types
from conftest import wait_until
from os_brick.initiator.connectors import nvmeof
from weft_cinder.driver import WeftDriver

HOST = {"nqn": "nqn.2014-08.org.nvmexpress:uuid:7e570000-0000-4000-8000-000000000001"}


class TestDriver(test.TestCase):
    @pytest.fixture(autouse=True)
    def start_cluster(self, cluster):
        cluster.form(nodes=4)
        self.cluster = cluster
        self.token = cluster.credential("cinder", "--role", "volume-operator", "--pool", "default")

    def __delattr__(self, name):
        """Let pytest delete an attribute that Cinder's cleanup has deleted."""
        self.__dict__.pop(name, None)

    def start_driver(self, **changes):
        urls = [f"https://127.0.1.{number}:8420" for number in (4, 1)]
        options = {"api_urls": urls, "token": self.token, "ca_file": self.cluster.authority, "tls_server_name": "weft"}
        for name, value in (options | changes).items():
            self.override_config(f"weft_{name}", value, configuration.SHARED_CONF_GROUP)
        self.context = context.get_admin_context()
        driver = WeftDriver(configuration=configuration.Configuration([], configuration.SHARED_CONF_GROUP))
        driver.do_setup(self.context)
        driver.check_for_setup_error()
        return driver

    def volume(self, size=1, **specs):
        kind = volume_types.create(self.context, str(uuid.uuid4()), {f"weft:{k}": v for k, v in specs.items()})
        return utils.create_volume(self.context, size=size, volume_type_id=kind["id"])

    def info(self, volume):
        return self.cluster.weft("volume", "show", volume.name)["info"]

    def test_wrong_settings_are_named(self):
        for changes, named in [
            ({"token": "wrong"}, "access denied"),
            ({"tls_server_name": "other"}, "'other' doesn't match 'weft'"),
            ({"api_urls": ["http://127.0.1.1:8420"]}, "use https://"),
            ({"pool": "other"}, "pool `other` not found"),
        ]:
            with pytest.raises(exception.VolumeBackendAPIException, match=named):
                self.start_driver(**changes)
        driver = self.start_driver(pool="default")
        with pytest.raises(exception.InvalidVolumeType, match="weft:max_iops=many"):
            driver.create_volume(self.volume(max_iops="many"))
        assert self.cluster.weft("volume", "list") == []

    def test_a_volume_is_attached_and_extended_while_an_agent_dies(self):
        driver = self.start_driver()
        volume = self.volume(compression="LZ4", max_iops="500")
        driver.create_volume(volume)
        self.cluster.kill(4)
        driver.create_volume(volume)
        connection = driver.initialize_connection(volume, HOST)
        driver.extend_volume(volume, 2)
        info = self.info(volume)
        assert (info["size_bytes"], info["block_bytes"]) == (2 << 30, 512)
        assert (info["compression"], info["qos"]["max_iops"], info["allowed_hosts"]) == ("lz4", 500, [HOST["nqn"]])

        assert connection["driver_volume_type"] == "nvmeof"
        (target,) = nvmeof.NVMeOFConnProps(connection["data"]).targets
        assert (target.nqn, target.uuid) == (info["subnqn"], info["uuid"])
        portals = sorted((portal.address, portal.port, portal.transport) for portal in target.portals)
        assert portals == [(f"127.0.1.{number}", "4420", "tcp") for number in range(1, 5)]

        statistics = driver.get_volume_stats(refresh=True)
        assert statistics["provisioned_capacity_gb"] == 2
        assert 0 < statistics["free_capacity_gb"] <= statistics["total_capacity_gb"] < 8
        attachments = [objects.VolumeAttachment(self.context, volume_id=volume.id) for _ in range(2)]
        for attachment in attachments:
            attachment.create()
            attachment.update({"attach_status": "attached", "connector": HOST})
            attachment.save()
        for remaining in ([HOST["nqn"]], []):
            driver.terminate_connection(volume, HOST)
            attachments.pop().destroy()
            wait_until(lambda remaining=remaining: self.info(volume)["allowed_hosts"] == remaining)
        driver.initialize_connection(volume, HOST)
        driver.terminate_connection(volume, None)
        assert self.info(volume)["allowed_hosts"] == []
        for _ in range(2):
            driver.terminate_connection(volume, None)
            driver.delete_volume(volume)
        assert self.cluster.weft("volume", "list") == []

    def test_an_administrators_credential_changes_the_erasure_code_in_place(self):
        driver = self.start_driver(token=self.cluster.token)
        volume = self.volume()
        driver.create_volume(volume)
        for specs, ec in (({"weft:ec": "1+1"}, "1+1"), ({}, "2+1")):
            kind = volume_types.create(self.context, str(uuid.uuid4()), specs)
            diff, _ = volume_types.volume_types_diff(self.context, volume.volume_type_id, kind["id"])
            assert driver.retype(self.context, volume, objects.VolumeType.get_by_id(self.context, kind["id"]), diff, {})
            volume.volume_type_id = kind["id"]
            wait_until(lambda ec=ec: self.info(volume)["ec"] == ec)

    def test_the_option_disk_geometry_applies_to_volumes_with_small_blocks(self):
        driver = self.start_driver()
        self.override_config("disk_geometry", "512", configuration.SHARED_CONF_GROUP)
        assert driver.create_volume(self.volume()) == {"provider_geometry": None}
        assert driver.create_volume(self.volume(block_bytes="4096")) == {"provider_geometry": "4096 4096"}

    def test_clones_keep_their_data_when_their_sources_are_deleted(self):
        driver = self.start_driver()
        source, restored, cloned = self.volume(), self.volume(size=2), self.volume()
        data = os.urandom(4 << 20)
        (self.cluster.directory / "image").write_bytes(data)
        self.cluster.weft("volume", "import", self.cluster.directory / "image", source.name, "--size", "1GiB")
        snapshot = utils.create_snapshot(self.context, source.id)
        for _ in range(2):
            driver.create_snapshot(snapshot)
            driver.create_volume_from_snapshot(restored, snapshot)
            driver.create_cloned_volume(cloned, source)
        driver.revert_to_snapshot(self.context, source, snapshot)
        with pytest.raises(exception.VolumeIsBusy):
            driver.delete_volume(source)
        for _ in range(2):
            driver.delete_snapshot(snapshot)
            driver.delete_volume(source)
        for volume in (restored, cloned):
            exported = self.cluster.directory / volume.name
            assert self.cluster.weft("volume", "export", volume.name, exported)["bytes"] == volume.size << 30
            with open(exported, "rb") as file:
                assert hashlib.sha256(file.read(len(data))).digest() == hashlib.sha256(data).digest()
            driver.delete_volume(volume)
        assert self.cluster.weft("volume", "list") == self.cluster.weft("snapshot", "list") == []
