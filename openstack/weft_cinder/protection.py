"""Brings all data of a volume to the protection that the volume's type asks for.

A volume's fields `ec` and `encrypted` describe only new writes. The field `protection` is Weft's verdict on all data,
including the data that a clone reads from its base.
"""

from oslo_log import log

from weft_cinder.client import ApiError, Client, Json, path

LOG = log.getLogger(__name__)

#: From this cluster level on, Weft flattens a clone of a weaker base, takes `no_flatten`, and refuses to weaken a base.
_LEVEL = 8
#: The causes of the gaps that `no_flatten` accepts.
_BASE_CAUSES = ("weaker_base", "plain_base")
#: The causes of the gaps that a move to another pool leaves.
_MOVE_CAUSES = ("former_pool", "base_in_other_pool", "store_in_other_pool")


def is_enforced(api: Client) -> bool:
    """Whether the cluster closes gaps by itself, and refuses a change that lowers another volume's protection."""
    return bool(api.call("GET", "/settings")["level"] >= _LEVEL)


def parity(ec: str) -> int:
    """Return the number of parity shards of an erasure code such as `4+2`."""
    return int(ec.partition("+")[2])


def is_encrypted(info: Json) -> bool:
    """Whether all data of a volume is encrypted. An older Weft tells only whether new writes are."""
    return bool((info.get("protection") or info)["encrypted"])


def is_moving(info: Json) -> bool:
    """Whether some data of a volume has yet to follow a move to another pool."""
    if verdict := info.get("protection"):
        return any(gap["cause"] in _MOVE_CAUSES and gap["state"] != "declined" for gap in verdict["gaps"])
    return bool(info.get("moving_from"))


def shortfalls(api: Client, info: Json) -> list[Json]:
    """Return the gaps whose data lacks the volume's erasure code or encryption."""
    if verdict := info.get("protection"):
        return [gap for gap in verdict["gaps"] if gap["at_risk"] or gap["cause"] == "former_code"]
    return _shortfalls_without_verdict(api, info)


def _shortfalls_without_verdict(api: Client, info: Json) -> list[Json]:
    """Compare a clone's settings with those of its bases, for an older Weft. A hidden base counts as weaker."""
    clone = info
    while clone["clone_of"]:
        name = clone["clone_of"].partition("@")[0]
        base = api.find("GET", path("volumes", name))
        if base is None or parity(base["ec"]) < parity(info["ec"]):
            cause, fault = "weaker_base", f"may have less parity than {info['ec']}"
        elif info["encrypted"] and not base["encrypted"]:
            cause, fault = "plain_base", "is not encrypted"
        else:
            clone = base
            continue
        message = f"some data is read from the base {name}, and {fault} there"
        action = f"run `weft volume flatten {info['name']} --wait`"
        return [{"cause": cause, "state": "needs_upgrade", "message": message, "action": action}]
    return []


def unaccepted(api: Client, info: Json, no_flatten: bool) -> list[Json]:
    """Return the shortfalls, except those in the base if the volume's type has `no_flatten`."""
    return [gap for gap in shortfalls(api, info) if not (no_flatten and gap["cause"] in _BASE_CAUSES)]


def describe(gap: Json) -> str:
    return f"{gap['message']}; {gap['action']}"


def start_closing(api: Client, info: Json, no_flatten: bool) -> Json | None:
    """Make sure that a volume's shortfalls are being closed, or raise ApiError.

    Return the task of the flattening that the driver starts in a cluster which does not do that by itself.
    """
    name, task = info["name"], None
    for gap in shortfalls(api, info):
        is_in_base = gap["cause"] in _BASE_CAUSES
        if is_in_base and no_flatten:
            LOG.info("Volume %s is not flattened, although %s.", name, gap["message"])
            continue
        if gap["state"] in ("no_room", "stalled"):
            raise ApiError(409, f"volume {name} cannot get the protection of its type: {describe(gap)}")
        if is_in_base and gap["state"] == "needs_upgrade":
            task = api.call("POST", path("volumes", name, "flatten"))
        LOG.warning("Volume %s lacks the protection of its type until a copy ends: %s.", name, gap["message"])
    return task


def reach(api: Client, name: str, ec: str, no_flatten: bool) -> None:
    """Wait until all data of a volume is as its settings promise. Raise ApiError unless its code is then `ec`."""
    target = path("volumes", name)

    def has_unaccepted_gaps() -> bool:
        # A cluster that cannot record `no_flatten` counts the base among the task's work.
        verdict = api.call("GET", target).get("protection") if no_flatten else None
        return not verdict or any(gap["cause"] not in _BASE_CAUSES for gap in verdict["gaps"])

    start_closing(api, api.call("GET", target), no_flatten)
    api.wait(api.call("GET", path("tasks", f"reencode:{name}")), has_unaccepted_gaps)
    # An older Weft's task leaves out the base, which may be weaker than the code that the volume has only now.
    if flattening := start_closing(api, api.call("GET", target), no_flatten):
        api.wait(flattening)
    # The waits also end if an operator declines the copy, or chooses another code.
    info = api.call("GET", target)
    if info["ec"] != ec:
        raise ApiError(409, f"volume {name} has got the erasure code {info['ec']} meanwhile, instead of {ec}")
    if gaps := unaccepted(api, info, no_flatten):
        raise ApiError(409, f"volume {name} lacks the protection of its type: {describe(gaps[0])}")


def would_weaken_clones(api: Client, info: Json, ec: str) -> bool:
    """Whether `ec` takes parity from a base of clones, for a cluster that does not refuse that by itself."""
    snapshots = api.items(path("volumes", info["name"], "snapshots"))
    return parity(ec) < parity(info["ec"]) and any(snapshot["clones"] for snapshot in snapshots)
