"""Deletes a volume that Cinder no longer uses, with the snapshots that Weft and the driver have taken of it."""

from cinder import exception
from oslo_log import log

from weft_cinder import manageable
from weft_cinder.client import ApiError, Client, Json, path

LOG = log.getLogger(__name__)

#: What the name of a snapshot begins with that only exists for the clone of a volume.
BASE_PREFIX = "base-of-"


def is_disposable(snapshot: Json) -> bool:
    """Whether a snapshot was taken for a schedule, a backup, an export or a clone, and not by a user."""
    return bool(snapshot["disposable"] or snapshot["name"].startswith(BASE_PREFIX))


def delete(api: Client, name: str) -> None:
    """Delete a volume, or raise VolumeIsBusy if an operator keeps one of its snapshots."""
    target = path("volumes", name)
    info = api.find("GET", target)
    if info is not None and info["state"] != "deleting":
        if kept := [one for one in api.items(f"{target}/snapshots") if not is_disposable(one)]:
            raise _busy(name, _why_kept(name, kept))
        if info["allowed_hosts"]:
            # Cinder deletes only detached volumes, but a reset of their state detaches them without the driver.
            LOG.warning("Volume %s is deleted, so the hosts %r lose their access.", name, info["allowed_hosts"])
        _force(api, name)
    if info is not None:
        delete_base(api, info)


def delete_base(api: Client, clone: Json) -> None:
    """Delete the snapshot that was taken for a deleted clone. `delete_unused_bases` finds that of a flattened clone."""
    volume, _, name = (clone["clone_of"] or "").partition("@")
    snapshot = api.find("GET", path("volumes", volume, "snapshots", name)) if name.startswith(BASE_PREFIX) else None
    if snapshot and not snapshot["clones"]:
        _delete_snapshot(api, snapshot)


def delete_unused_bases(api: Client) -> None:
    """Delete the snapshots whose clones have been flattened, since each keeps old data of its volume."""
    for snapshot in list(api.items("/snapshots")):
        is_used = snapshot["clones"] or snapshot.get("holds") or snapshot.get("allowed_hosts")
        if is_used or not snapshot["name"].startswith(BASE_PREFIX):
            continue
        # Another cloud or the CSI driver may use the same pool, and be about to clone its own snapshot.
        if manageable.cinder_volume(snapshot["volume"]) is None:
            continue
        clone = manageable.cinder_volume(snapshot["name"].removeprefix(BASE_PREFIX))
        if clone is None or clone.status != "creating":
            _delete_snapshot(api, snapshot)


def _delete_snapshot(api: Client, snapshot: Json) -> None:
    try:
        api.find("DELETE", path("volumes", snapshot["volume"], "snapshots", snapshot["name"]))
    except ApiError as error:
        if error.status != 409:
            raise
        LOG.warning("Snapshot %s@%s is not deleted yet: %s", snapshot["volume"], snapshot["name"], error)


def _force(api: Client, name: str) -> None:
    """Weft keeps the volume in the trash for as long as it has clones, or a backup reads it."""
    target = path("volumes", name)
    # A backup that starts during the first request has it refused. The second one sees the backup.
    for _ in range(2):
        try:
            api.find("DELETE", target, {"force": "true"})
            return
        except ApiError as error:
            if error.status != 409:
                raise
            refusal = error
        # A deletion that takes longer than the request goes on, and cannot be undone.
        info = api.find("GET", target)
        if info is None or info["state"] == "deleting":
            return
    raise _busy(name, str(refusal))


def _why_kept(name: str, snapshots: list[Json]) -> str:
    names = ", ".join(snapshot["name"] for snapshot in snapshots)
    reason = f"it has the snapshots {names}; run `weft snapshot delete {name} NAME` first"
    for snapshot in snapshots:
        for hold in snapshot["holds"]:
            reason += f"; a hold keeps one of them until `weft snapshot release {name}@{snapshot['name']} {hold}`"
    return reason


def _busy(name: str, reason: str) -> Exception:
    # Cinder makes the volume available again, and logs no reason.
    LOG.error("Volume %s is not deleted: %s", name, reason)
    error: Exception = exception.VolumeIsBusy(volume_name=name)
    return error
