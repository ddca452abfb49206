"""The Cinder driver with Cinder's own objects and database, against a secure cluster."""

import hashlib
import os
import uuid
from pathlib import Path
from unittest import mock

import pytest

# First, because it patches the standard library for eventlet.
from cinder.tests.unit import test, utils

# isort: split
import fixtures
from cinder import context, exception, objects
from cinder.volume import configuration, volume_types
from conftest import wait_until
from os_brick.initiator.connectors import nvmeof
from weft_cinder import client, migration
from weft_cinder.client import Json
from weft_cinder.driver import WeftDriver

HOST = {"nqn": "nqn.2014-08.org.nvmexpress:uuid:7e570000-0000-4000-8000-000000000001", "ip": "127.0.0.1"}


class TestDriver(test.TestCase):
    @pytest.fixture(autouse=True)
    def start_cluster(self, cluster):
        keys = cluster.directory / "keys"
        keys.touch(mode=0o600)
        keys.write_text(os.urandom(32).hex())
        for number in range(1, 5):
            cluster.start(number, settings={"encryption": {"key_file": str(keys)}})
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
        self.log = self.useFixture(fixtures.FakeLogger("weft_cinder"))
        driver = WeftDriver(configuration=configuration.Configuration([], configuration.SHARED_CONF_GROUP))
        driver.do_setup(self.context)
        driver.check_for_setup_error()
        return driver

    def volume(self, size=1, **specs):
        kind = volume_types.create(self.context, str(uuid.uuid4()), {f"weft:{k}": v for k, v in specs.items()})
        return utils.create_volume(self.context, size=size, volume_type_id=kind["id"])

    def info(self, volume):
        return self.cluster.weft("volume", "show", volume.name)["info"]

    def filled(self, *options: str) -> tuple[objects.Volume, bytes]:
        """Return a volume that was imported with these options, and the data at its start."""
        volume, data = self.volume(), os.urandom(8 << 20)
        image = self.cluster.directory / "image"
        image.write_bytes(data)
        self.cluster.weft("volume", "import", image, volume.name, "--size", "1GiB", *options)
        return volume, data

    def clone(self, driver: WeftDriver, source: objects.Volume, **specs: str) -> objects.Volume:
        volume = self.volume(**specs)
        driver.create_cloned_volume(volume, source)
        return volume

    def retype(self, driver: WeftDriver, volume: objects.Volume, **specs: str) -> bool:
        kind = volume_types.create(self.context, str(uuid.uuid4()), {f"weft:{k}": v for k, v in specs.items()})
        diff, _ = volume_types.volume_types_diff(self.context, volume.volume_type_id, kind["id"])
        is_done = driver.retype(self.context, volume, objects.VolumeType.get_by_id(self.context, kind["id"]), diff, {})
        if is_done:
            volume.volume_type_id = kind["id"]
        return is_done

    def limit_copies(self, rate: str) -> None:
        self.cluster.weft("cluster", "set", "--rebuild-min-rate", "1MiB/s", "--rebuild-max-rate", rate)

    def verdict(self, volume: objects.Volume) -> tuple[int, bool, list[tuple[str, str]]]:
        """Return the drives that all data survives, whether all data is encrypted, and the gaps."""
        found = self.info(volume)["protection"]
        return found["achieved"]["drives"], found["encrypted"], [(gap["cause"], gap["state"]) for gap in found["gaps"]]

    def snapshots(self) -> set[str]:
        return {snapshot["name"] for snapshot in self.cluster.weft("snapshot", "list")}

    def starts_with(self, volume: objects.Volume, data: bytes) -> bool:
        exported: Path = self.cluster.directory / str(uuid.uuid4())
        self.cluster.weft("volume", "export", volume.name, exported)
        with open(exported, "rb") as file:
            return file.read(len(data)) == data

    def test_wrong_settings_are_named(self):
        for changes, named in [
            ({"token": "wrong"}, "access denied"),
            ({"tls_server_name": "other"}, "'other' doesn't match either of 'weft'"),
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
        assert [(host["proof"], host["from"]) for host in self.cluster.weft("host", "list")] == [
            ("address", [HOST["ip"]])
        ]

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
            assert self.info(volume)["ec"] == ec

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

    def test_clones_get_the_parity_and_encryption_of_their_type_or_pool(self) -> None:
        driver = self.start_driver()
        source, data = self.filled("--ec", "2+0", "--no-redundancy")
        snapshot = utils.create_snapshot(self.context, source.id)
        driver.create_snapshot(snapshot)
        self.limit_copies("1MiB/s")
        restored = self.volume()
        driver.create_volume_from_snapshot(restored, snapshot)
        assert (self.info(restored)["ec"], self.verdict(restored)[0]) == ("2+1", 0)
        assert f"Volume {restored.name} lacks the protection of its type until a copy ends" in self.log.output
        # The image cache clones its entry in the same way, whatever the entry's type.
        encrypted = self.clone(driver, source, encrypt="true", ec="1+2")
        self.limit_copies("off")
        wait_until(lambda: (self.verdict(restored), self.verdict(encrypted)) == ((1, False, []), (2, True, [])))
        assert self.starts_with(restored, data) and self.starts_with(encrypted, data)

        # More parity than the pool's is inherited, and needs no copy.
        inheriting = self.clone(driver, encrypted)
        assert (self.info(inheriting)["ec"], self.verdict(inheriting)) == ("1+2", (2, True, []))

    def test_no_flatten_and_temporary_clones_keep_their_base(self) -> None:
        driver = self.start_driver()
        source, _ = self.filled()
        declined = self.clone(driver, source, encrypt="true", no_flatten="true")
        assert self.verdict(declined) == (1, False, [("plain_base", "declined")])
        temporary = driver._create_temp_cloned_volume(self.context, declined)
        assert self.verdict(temporary) == (1, False, [("plain_base", "declined")])
        driver.delete_volume(temporary)

        self.limit_copies("1MiB/s")
        assert self.retype(driver, declined, encrypt="true", no_flatten="true", max_iops="500")
        assert self.verdict(declined) == (1, False, [("plain_base", "declined")])
        assert self.retype(driver, declined, encrypt="true")
        assert self.verdict(declined) == (1, True, [])

    def test_a_clone_without_room_for_its_copy_is_refused_and_leaves_nothing(self) -> None:
        driver = self.start_driver(token=self.cluster.token)
        source, _ = self.filled()
        plain = self.clone(driver, source)
        self.cluster.weft("pool", "set", "default", "--quota", "12MiB")
        probe = self.cluster.weft("volume", "clone", self.info(plain)["clone_of"], "probe", "--encrypt")["volume"]
        wait_until(lambda: "no_room" in str(self.cluster.weft("volume", "show", probe)["info"]["protection"]))
        self.cluster.weft("volume", "delete", probe)
        with pytest.raises(exception.VolumeBackendAPIException, match="the pool has no room for a copy"):
            self.clone(driver, source, encrypt="true")
        assert {volume["info"]["name"] for volume in self.cluster.weft("volume", "list")} == {source.name, plain.name}
        assert self.snapshots() == {f"base-of-{plain.name}"}

        assert not self.retype(driver, plain, ec="1+2", max_iops="500")
        assert f"{plain.name} cannot get the protection of its type" in self.log.output
        wait_until(lambda: self.verdict(plain) == (1, False, []))
        assert (self.info(plain)["ec"], self.info(plain)["qos"]["max_iops"]) == ("2+1", 0)

    def test_a_retype_ends_when_all_data_has_the_new_code_and_never_weakens_a_clone(self) -> None:
        driver = self.start_driver(token=self.cluster.token)
        source, data = self.filled()
        stronger = self.clone(driver, source)
        self.limit_copies("1MiB/s")
        assert self.retype(driver, stronger, ec="1+2")
        assert (self.info(stronger)["clone_of"], self.verdict(stronger)) == (None, (2, False, []))
        assert self.starts_with(stronger, data)

        dependent = self.clone(driver, stronger)
        assert not self.retype(driver, stronger, ec="2+1", max_iops="500")
        assert f"volume {dependent.name} would survive" in self.log.output
        assert (self.info(stronger)["ec"], self.info(stronger)["qos"]["max_iops"]) == ("1+2", 0)
        assert self.verdict(dependent) == (2, False, [])

    def test_a_flattening_by_weft_frees_the_hidden_snapshot_and_the_deleted_source(self) -> None:
        driver = self.start_driver()
        source, data = self.filled()
        plain, flattened = self.clone(driver, source), self.clone(driver, source, encrypt="true")
        wait_until(lambda: self.info(flattened)["clone_of"] is None)
        # Snapshots that await their clones: one of this cloud, and one of another user of the pool.
        unfinished = utils.create_volume(self.context, status="creating")
        self.cluster.weft("snapshot", "create", source.name, f"base-of-{unfinished.name}")
        self.cluster.weft("volume", "create", "foreign", "--size", "8MiB")
        self.cluster.weft("snapshot", "create", "foreign", "base-of-other")
        assert f"base-of-{flattened.name}" in self.snapshots()
        assert driver.get_volume_stats(refresh=True)["total_volumes"] == 4
        assert self.snapshots() == {f"base-of-{plain.name}", f"base-of-{unfinished.name}", "base-of-other"}
        self.cluster.weft("volume", "delete", "foreign", "--force")
        driver.delete_volume(plain)

        self.limit_copies("1MiB/s")
        late = self.clone(driver, source, encrypt="true")
        snapshot = utils.create_snapshot(self.context, late.id)
        driver.create_snapshot(snapshot)
        driver.delete_volume(source)
        assert [entry["name"] for entry in self.cluster.weft("trash", "list")] == [source.name]
        self.limit_copies("off")
        wait_until(lambda: self.cluster.weft("trash", "list") == [])
        driver.revert_to_snapshot(self.context, late, snapshot)
        assert self.verdict(late) == (1, True, []) and self.starts_with(late, data)
        driver.delete_snapshot(snapshot)
        for volume in (late, flattened):
            driver.delete_volume(volume)
        assert self.cluster.weft("volume", "list") == self.cluster.weft("snapshot", "list") == []

    def test_deleting_a_snapshot_fails_if_the_flattening_of_its_clone_is_cancelled(self) -> None:
        driver = self.start_driver()
        source, _ = self.filled()
        snapshot = utils.create_snapshot(self.context, source.id)
        driver.create_snapshot(snapshot)
        clone = self.volume(encrypt="true", no_flatten="true")
        driver.create_volume_from_snapshot(clone, snapshot)
        find = driver._api.find

        def lose_flattening(method: str, target: str) -> Json | None:
            """Leave the clone as a cancellation does. A real cancellation would race with the copy."""
            if target.endswith("/flatten"):
                return find("GET", client.path("tasks", f"flatten:{clone.name}"))
            return find(method, target)

        with mock.patch.object(driver._api, "find", lose_flattening), mock.patch.object(client, "BLOCKED_SECONDS", 1):
            with pytest.raises(exception.SnapshotIsBusy):
                driver.delete_snapshot(snapshot)
        assert "it is not being flattened" in self.log.output
        driver.delete_snapshot(snapshot)
        assert (self.snapshots(), self.verdict(clone)) == (set(), (1, True, []))

    def test_managing_judges_all_data_of_a_volume(self) -> None:
        driver = self.start_driver()
        source, _ = self.filled()
        self.cluster.weft("snapshot", "create", source.name, "golden")
        self.cluster.weft("volume", "clone", f"{source.name}@golden", "legacy", "--encrypt", "--no-flatten")
        reference = {"source-name": "legacy"}

        def listed() -> Json:
            entries = driver.get_manageable_volumes([], None, 10, 0, ["size"], ["asc"])
            return next(entry for entry in entries if entry["reference"] == reference)

        described = {"encrypted": "False", "survives_drives": "1", "pools": "default"}
        assert listed()["safe_to_manage"] and listed()["extra_info"].items() >= described.items()
        with pytest.raises(exception.ManageExistingVolumeTypeMismatch, match="is not encrypted there"):
            driver.manage_existing(self.volume(encrypt="true"), reference)
        legacy = driver._api.call("GET", "/volumes/legacy")
        for verdict, reason in [
            ({"damaged": True}, "some of its blocks cannot be read"),
            ({"gaps": [{"cause": "former_pool", "state": "copying"}]}, "it is being moved between pools"),
        ]:
            changed = legacy | {"protection": legacy["protection"] | verdict}
            with mock.patch.object(driver._api, "items", return_value=[changed]):
                assert not listed()["safe_to_manage"]
                with pytest.raises(exception.ManageExistingInvalidReference, match=reason):
                    driver.manage_existing(self.volume(), reference)
        managed = self.volume(encrypt="true", no_flatten="true")
        driver.manage_existing(managed, reference)
        assert self.verdict(managed) == (1, False, [("plain_base", "declined")])


def test_a_migration_does_not_leave_the_backups_of_its_pool():
    source, api = mock.Mock(), mock.Mock()
    source.name = "v"
    api.find.return_value = {"name": "v"}
    rows = [(None, "gold", "nas"), ("v", "gold", "nas"), (None, "silver", "nas"), (None, "bronze", "tape")]
    schedules = [dict(zip(("volume", "pool", "repository"), row, strict=True)) for row in rows]
    api.items.side_effect = lambda target: schedules if target == "/backup-schedules" else []
    for pool in ("gold", "silver"):
        migration.check(api, source, pool)
    for pool in ("bronze", "plain", None):
        with pytest.raises(exception.VolumeMigrationFailed, match="schedule remove --pool gold -r nas"):
            migration.check(api, source, pool)
