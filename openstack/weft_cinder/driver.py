"""The volume driver. Volumes and snapshots have Cinder's names in Weft."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from cinder import exception
from cinder.common import constants
from cinder.objects import Snapshot, Volume, VolumeType
from cinder.volume import configuration, driver, volume_utils
from oslo_config import cfg
from oslo_log import log

from weft_cinder import access, deletion, geometry, manageable, migration, protection, sparse, specs
from weft_cinder.client import GIB, ApiError, Client, Json, path

LOG = log.getLogger(__name__)

PROJECT_LABEL = "project"
#: The key in a volume's metadata that says that the QoS specs of the volume's type are not in force.
QOS_PROBLEM_KEY = "weft_qos_problem"

OPTIONS = [
    cfg.ListOpt("weft_api_urls", default=[], help="URLs of the management listeners of some agents."),
    cfg.StrOpt("weft_token", secret=True, help="The output of `weft credential token`, for a secure cluster."),
    cfg.StrOpt("weft_ca_file", help="The authority of the listeners' certificates. Default: the system's."),
    cfg.StrOpt("weft_tls_server_name", help="The name in those certificates: `weft` for the nodes' own."),
    cfg.StrOpt("weft_pool", default="default", help="The pool of new volumes."),
    cfg.StrOpt("weft_transport", default="tcp", choices=["tcp", "rdma"], help="The transport of new connections."),
    cfg.ListOpt("weft_host_networks", default=[], help="Networks from which hosts connect, besides their own `ip`."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)


@contextlib.contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        raise exception.VolumeBackendAPIException(data=str(error)) from error


@contextlib.contextmanager
def _cleanup(what: str) -> Iterator[None]:
    """Keep a failed cleanup from hiding the error that has caused it."""
    try:
        yield
    except ApiError as error:
        LOG.error("A request has failed, and %s is left behind: %s", what, error)


def _host(connector: Json) -> str:
    if (host := access.host_of(connector)) is None:
        raise exception.InvalidConnectorException(missing=f"nqn, which begins with 'nqn.': {connector.get('nqn')!r}")
    return host


def _set_qos_problem(volume: Volume, problem: str | None) -> None:
    """Show a problem among the volume's properties, or remove the problem."""
    if volume.metadata.get(QOS_PROBLEM_KEY) != problem:
        others = {key: value for key, value in volume.metadata.items() if key != QOS_PROBLEM_KEY}
        volume.metadata = others | ({QOS_PROBLEM_KEY: problem} if problem else {})
        volume.save()


class WeftDriver(driver.VolumeDriver):
    """Weft volumes, attached over NVMe/TCP."""

    VERSION = "0.4.0"
    CI_WIKI_NAME = "Weft"

    def __init__(self, *args: Any, **options: Any) -> None:
        self._capabilities_lock = threading.Lock()
        super().__init__(*args, **options)
        self.configuration.append_config_values(OPTIONS)

    @property
    def capabilities(self) -> Json:
        """Cinder reads this before each copy between volumes."""
        with self._capabilities_lock:
            self._capabilities["sparse_copy_volume"] = sparse.is_safe(self.host)
        return self._capabilities

    @capabilities.setter
    def capabilities(self, value: Json) -> None:
        self._capabilities = value

    @staticmethod
    def get_driver_options() -> list[Any]:
        return OPTIONS

    def do_setup(self, context: object) -> None:
        given = self.configuration
        if not given.weft_api_urls:
            raise exception.InvalidConfigurationValue(option="weft_api_urls", value=given.weft_api_urls)
        self._api = Client(given.weft_api_urls, given.weft_token, given.weft_ca_file, given.weft_tls_server_name)
        self._access = access.Access(self._api, given.weft_host_networks if given.weft_token else None)

    @_translated()
    def check_for_setup_error(self) -> None:
        self._api.call("GET", path("pools", self.configuration.weft_pool))

    def update_provider_info(self, volumes: list[Volume], snapshots: list[Snapshot]) -> tuple[None, None]:
        """Cinder calls this when it starts, with the volumes of this back end."""
        self._access.resume(volumes)
        return None, None

    @_translated()
    def _update_volume_stats(self) -> None:
        name = self.configuration.weft_pool
        pool = next((pool for pool in self._api.call("GET", "/status")["pools"] if pool["name"] == name), None)
        if pool is None:
            raise exception.VolumeBackendAPIException(data=f"pool {name} not found")
        sizes = [volume["size_bytes"] for volume in self._api.items("/volumes") if volume["pool"] == name]
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "weft",
            "vendor_name": "Weft",
            "driver_version": self.VERSION,
            "storage_protocol": constants.NVMEOF_TCP,
            "total_capacity_gb": round(pool["usable_bytes"] / GIB, 2),
            "free_capacity_gb": round(pool["free_for_hosts_bytes"] / GIB, 2),
            "provisioned_capacity_gb": round(sum(sizes) / GIB, 2),
            "total_volumes": len(sizes),
            "reserved_percentage": self.configuration.reserved_percentage,
            "max_over_subscription_ratio": self.configuration.max_over_subscription_ratio,
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "online_extend_support": True,
            "multiattach": True,
            "QoS_support": True,
        }
        # Cinder makes no other periodic call, and Weft does not tell when it has flattened a clone.
        with _cleanup("the snapshot of a flattened clone"):
            deletion.delete_unused_bases(self._api)

    def _pool(self, name: str) -> Json:
        return self._api.call("GET", path("pools", name))

    def _create(self, volume: Volume, wanted: Json, **source: Any) -> None:
        new = specs.select(wanted, specs.AT_CREATION) | source
        no_flatten = new.pop("no_flatten", False)
        if source:
            # A clone keeps the block size of its source.
            new.pop("block_bytes", None)
            if "ec" not in new and not specs.is_temporary_clone(volume):
                new["pool_parity"] = True
            if no_flatten:
                new["no_flatten"] = True
        new |= {"name": volume.name, "size_bytes": volume.size * GIB, "pool": self.configuration.weft_pool}
        info = self._api.call("POST", "/volumes", new)
        try:
            if limits := specs.select(wanted, specs.LIMITS):
                self._api.call("PATCH", path("volumes", volume.name), limits)
            self._label(volume, volume.project_id)
            protection.check_closing(info, no_flatten)
        except ApiError:
            # Cinder schedules the volume anew, and never asks this back end to delete it.
            with _cleanup(f"volume {volume.name}"):
                self._api.find("DELETE", path("volumes", volume.name))
                deletion.delete_base(self._api, info)
            raise

    def _label(self, volume: Volume, project: str | None) -> None:
        """Record the volume's project. The volume is usable without the label, which Weft may refuse."""
        try:
            self._api.call("PATCH", path("volumes", volume.name), {"labels": {PROJECT_LABEL: project}})
        except ApiError as error:
            if error.status not in (400, 409):
                raise
            LOG.warning("Volume %s does not get the label of its project: %s", volume.name, error)

    @_translated()
    def accept_transfer(self, context: object, volume: Volume, new_user: str, new_project: str) -> None:
        self._label(volume, new_project)

    def _geometry(self, block_bytes: int) -> Json:
        return {"provider_geometry": geometry.choose(block_bytes, self.configuration.safe_get("disk_geometry"))}

    @_translated()
    def create_volume(self, volume: Volume) -> Json | None:
        if volume.is_migration_target():
            migration.check(self._api, migration.source_of(volume), self.configuration.weft_pool)
        wanted = specs.of_new(volume)
        wanted["block_bytes"] = geometry.block_bytes(volume, wanted.get("block_bytes"))
        self._create(volume, wanted)
        return None if volume.is_migration_target() else self._geometry(wanted["block_bytes"])

    @_translated()
    def before_volume_copy(self, context: object, src_vol: Volume, dest_vol: Volume, remote: str | None = None) -> None:
        """Cinder calls this on the source's back end, before it migrates a detached volume to any back end."""
        target = self._api.find("GET", path("volumes", dest_vol.name))
        migration.check(self._api, src_vol, target["pool"] if target else None)

    @_translated()
    def update_migrated_volume(
        self, ctxt: object, volume: Volume, new_volume: Volume, original_volume_status: str
    ) -> Json:
        """Cinder calls this on the target's back end after the copy, and keeps the source if this fails."""
        migration.copy_labels(self._api, volume, new_volume)
        return {"_name_id": new_volume.name_id, "provider_location": new_volume.provider_location}

    @_translated()
    def create_volume_from_snapshot(self, volume: Volume, snapshot: Snapshot) -> Json:
        wanted = specs.of_new(volume)
        self._create(volume, wanted, clone_of=f"{snapshot.volume_name}@{snapshot.name}")
        return {"provider_geometry": snapshot.volume.provider_geometry}

    @_translated()
    def create_cloned_volume(self, volume: Volume, src_vref: Volume) -> Json:
        base = f"{src_vref.name}@{deletion.BASE_PREFIX}{volume.name}"
        self._create(volume, specs.of_new(volume), clone_of=base, take_snapshot=True)
        return {"provider_geometry": src_vref.provider_geometry}

    @_translated()
    def delete_volume(self, volume: Volume) -> None:
        if volume.status == "error_managing_deleting":
            # The attempt may have renamed the volume, but the data was never Cinder's.
            LOG.info("Managing %s has failed, so no volume of that name is deleted in Weft.", volume.name)
            return
        deletion.delete(self._api, volume.name)

    @_translated()
    def extend_volume(self, volume: Volume, new_size: int) -> None:
        info = self._api.call("PATCH", path("volumes", volume.name), {"size_bytes": new_size * GIB})
        self._follow_qos_specs(volume, new_size, info)

    def _follow_qos_specs(self, volume: Volume, size_gib: int, info: Json) -> None:
        """Catch up with QoS specs, which can change without a call to the driver. Bad ones leave the volume usable."""
        try:
            limits = specs.qos_limits(volume.volume_type_id, size_gib)
            if limits != specs.select(info["qos"], limits):
                self._api.call("PATCH", path("volumes", volume.name), limits)
        except (exception.InvalidVolumeType, ApiError) as error:
            if isinstance(error, ApiError) and error.status not in (400, 403, 409):
                raise
            LOG.error("Volume %s keeps its limits, because those of its type are refused: %s", volume.name, error)
            _set_qos_problem(volume, "the type's QoS specs are refused, so former limits apply; see Cinder's log")
        else:
            _set_qos_problem(volume, None)

    @_translated()
    def retype(self, context: object, volume: Volume, new_type: VolumeType, diff: Json, host: Json) -> bool:
        """Change the volume in place, and wait until all its data has the new type's protection.

        After False or an error, Cinder migrates the volume if the request allows that.
        """
        target = path("volumes", volume.name)
        wanted = specs.settings(new_type.id, volume.size)
        info = self._api.call("GET", target)
        # A pool's defaults change over time. They are only for the settings that the former type had.
        for name in ("ec", "compression"):
            if name not in wanted and f"weft:{name}" in diff["extra_specs"]:
                wanted[name] = self._pool(info["pool"])[name]
        ec, no_flatten = str(wanted.get("ec", info["ec"])), wanted.get("no_flatten", False)
        if obstacle := specs.fixed_difference(wanted, info):
            LOG.warning("The type of volume %s cannot be changed in place: %s.", volume.name, obstacle)
            return False
        before = specs.select(info["qos"], specs.LIMITS) | {"compression": info["compression"]}
        if info["clone_of"]:
            before["no_flatten"] = info.get("no_flatten", False)
        after = specs.select(specs.LIMITS | {"no_flatten": False} | wanted, before)
        change = {name: value for name, value in after.items() if value != before[name]}
        if change:
            self._api.call("PATCH", target, change)
        try:
            # Last, because it moves data, and so cannot be undone at once.
            self._protect(info, ec, no_flatten)
        except ApiError as error:
            if change:
                with _cleanup(f"the change {change} of volume {volume.name}"):
                    self._api.call("PATCH", target, specs.select(before, change))
            if error.status not in (403, 409):
                raise
            LOG.warning("The type of volume %s cannot be changed in place: %s.", volume.name, error)
            return False
        _set_qos_problem(volume, None)
        return True

    def _protect(self, info: Json, ec: str, no_flatten: bool) -> None:
        """Give all data of a volume this erasure code and the volume's encryption, or restore the former code."""
        name = info["name"]
        if ec == info["ec"]:
            if protection.shortfalls(info):
                protection.reach(self._api, name, ec, no_flatten)
            return
        # This needs an administrator's credential. Without `allow_less_protection`, Weft refuses to weaken clones.
        reencode = path("volumes", name, "reencode")
        self._api.call("POST", reencode, {"ec": ec})
        try:
            protection.reach(self._api, name, ec, no_flatten)
        except ApiError:
            with _cleanup(f"the erasure code {ec} of volume {name}"):
                self._api.call("POST", reencode, {"ec": info["ec"]})
            raise

    @_translated()
    def get_manageable_volumes(
        self,
        cinder_volumes: list[Volume],
        marker: Json | str | None,
        limit: int,
        offset: int | None,
        sort_keys: list[str],
        sort_dirs: list[str],
    ) -> list[Json]:
        cinder_ids = {volume.name: volume.id for volume in cinder_volumes}
        entries = manageable.entries(self._api, self.configuration.weft_pool, cinder_ids)
        return list(volume_utils.paginate_entries_list(entries, marker, limit, offset, sort_keys, sort_dirs))

    @_translated()
    def manage_existing_get_size(self, volume: Volume, existing_ref: Json) -> int:
        return manageable.size_gib(manageable.find(self._api, self.configuration.weft_pool, existing_ref))

    @_translated()
    def manage_existing(self, volume: Volume, existing_ref: Json) -> Json:
        """Rename a volume, round its size up and apply its type, in one request that Weft checks as a whole."""
        info = manageable.find(self._api, self.configuration.weft_pool, existing_ref)
        size_gib = manageable.size_gib(info)
        wanted = specs.settings(volume.volume_type_id, size_gib)
        if mismatch := manageable.mismatch(wanted, info):
            raise exception.ManageExistingVolumeTypeMismatch(reason=mismatch)
        pool_ec = self._pool(info["pool"])["ec"]
        if "ec" not in wanted and protection.parity(info["ec"]) < protection.parity(pool_ec):
            LOG.warning(
                "Volume %s keeps %s, which has less parity than its pool's %s.", info["name"], info["ec"], pool_ec
            )
        change = specs.select(wanted, specs.LIMITS | {"compression": None})
        if "no_flatten" in wanted and info["clone_of"]:
            change["no_flatten"] = wanted["no_flatten"]
        change |= {"name": volume.name, "size_bytes": size_gib * GIB}
        try:
            self._api.call("PATCH", path("volumes", info["name"]), change)
        except ApiError as error:
            # If a response was lost, the repeated request has not found the former name.
            renamed = self._api.find("GET", path("volumes", volume.name)) if error.status == 404 else None
            if renamed is None or renamed["uuid"] != info["uuid"]:
                raise
        with _cleanup(f"volume {volume.name} without a label"):
            self._label(volume, volume.project_id)
        LOG.info("Volume %s is now managed by Cinder, and called %s.", info["name"], volume.name)
        return self._geometry(info["block_bytes"])

    @_translated()
    def unmanage(self, volume: Volume) -> None:
        """The volume keeps its name, data and settings."""
        self._access.revoke_all(volume)

    @_translated()
    def create_snapshot(self, snapshot: Snapshot) -> None:
        self._api.call("POST", path("volumes", snapshot.volume_name, "snapshots"), {"name": snapshot.name})

    @_translated()
    def delete_snapshot(self, snapshot: Snapshot) -> None:
        """Make the volumes that read from the snapshot independent first."""
        target = path("volumes", snapshot.volume_name, "snapshots", snapshot.name)
        if (found := self._api.find("GET", target)) is None:
            return
        try:
            tasks = [self._api.find("POST", path("volumes", clone, "flatten")) for clone in found["clones"]]
            for task in filter(None, tasks):
                self._api.wait(task)
            self._api.find("DELETE", target)
        except ApiError as error:
            if error.status == 409:
                # Cinder makes the snapshot available again, and logs no reason.
                LOG.error("Snapshot %s is not deleted: %s", snapshot.name, error)
                raise exception.SnapshotIsBusy(snapshot_name=snapshot.name) from error
            raise

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        return False

    @_translated()
    def revert_to_snapshot(self, context: object, volume: Volume, snapshot: Snapshot) -> None:
        # Cinder reverts only available volumes, but a reset of their state leaves the hosts in Weft.
        self._access.revoke_all(volume)
        self._api.call("POST", path("volumes", volume.name, "snapshots", snapshot.name, "revert"))

    def create_export(self, context: object, volume: Volume, connector: Json) -> None:
        """Do nothing: every node presents every volume."""

    def ensure_export(self, context: object, volume: Volume) -> None:
        """Do nothing, as create_export."""

    def remove_export(self, context: object, volume: Volume) -> None:
        """Do nothing, as create_export."""

    def validate_connector(self, connector: Json) -> None:
        _host(connector)

    @_translated()
    def initialize_connection(self, volume: Volume, connector: Json) -> Json:
        host = _host(connector)
        info = self._api.call("GET", path("volumes", volume.name))
        self._follow_qos_specs(volume, volume.size, info)
        # A volume may lack the label, or have that of a former project.
        if info["labels"].get(PROJECT_LABEL) != volume.project_id:
            self._label(volume, volume.project_id)
        # Last, because Cinder does not terminate a connection that has failed.
        attached = self._access.grant(volume, host, connector)
        transport = self.configuration.weft_transport
        paths = attached.get("rdma_addresses" if transport == "rdma" else "addresses")
        if not paths:
            self._access.release(volume, host, None)
            way_out = "set rdma_listen, or weft_transport = tcp"
            reason = f"no node serves {volume.name} to {host} over {transport}; {way_out}"
            raise exception.VolumeBackendAPIException(data=reason)
        addresses = (address.rpartition(":") for address in paths)
        data = {
            "target_nqn": attached["subnqn"],
            "host_nqn": host,
            "portals": [(address.strip("[]"), port, transport) for address, _, port in addresses],
            "vol_uuid": info["uuid"],
            "ns_id": 1,
            "discard": True,
        }
        return {"driver_volume_type": "nvmeof", "data": data | geometry.connection_data(volume)}

    @_translated()
    def terminate_connection(self, volume: Volume, connector: Json | None, **options: Any) -> None:
        """Without a connector, detach every host."""
        if connector is None:
            self._access.revoke_all(volume)
        else:
            # Cinder forces the end of its own connections for copies, and only those. They have no attachment.
            self._access.release(volume, _host(connector), None if options.get("force") else connector)
