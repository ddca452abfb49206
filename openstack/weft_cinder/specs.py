"""Translates the extra specs and QoS specs of a volume type into fields of the REST API."""

from collections.abc import Callable, Mapping
from typing import Any

from cinder import exception
from cinder.objects import Volume
from cinder.volume import volume_types

from weft_cinder.client import Json


def _boolean(text: str) -> bool:
    word = text.removeprefix("<is>").strip().lower()
    if word not in ("true", "false"):
        raise ValueError("use true or false")
    return word == "true"


def _number(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        raise ValueError("use a whole number") from None
    if number < 0:
        raise ValueError("use a number that is not negative")
    return number


def _erasure_code(text: str) -> str:
    data, _, parity = text.partition("+")
    if not (data.isdecimal() and parity.isdecimal()):
        raise ValueError("use data and parity shards, such as 4+2")
    return f"{int(data)}+{int(parity)}"


#: The extra specs `weft:NAME` that are fields of `POST /volumes`. The API checks the ranges.
AT_CREATION: dict[str, Callable[[str], object]] = {
    "ec": _erasure_code,
    "compression": str.lower,
    "encrypt": _boolean,
    "block_bytes": _number,
    "no_flatten": _boolean,
}
#: The extra specs that are fields of a volume's `qos`, with the values of a new volume.
LIMITS = {"max_iops": 0, "max_bytes_per_second": 0, "burst_ms": 100, "weight": 100}

#: The QoS specs that Weft enforces, and their fields.
_QOS_FIELDS = {"total_iops_sec": "max_iops", "total_bytes_sec": "max_bytes_per_second"}
#: The QoS specs that Nova's libvirt driver enforces, or that Cinder converts for it.
_FRONT_END_QOS = {"size_iops_sec"} | {
    f"{direction}_{unit}_sec{suffix}"
    for direction in ("read", "write", "total")
    for unit in ("iops", "bytes")
    for suffix in ("", "_max", "_per_gb", "_per_gb_min")
}


def select(settings: Json, names: Mapping[str, object]) -> Json:
    """Return the settings that have one of these names."""
    return {name: value for name, value in settings.items() if name in names}


def settings(type_id: str | None, size_gib: int) -> Json:
    """Return all that a type asks of a volume of this size, or raise InvalidVolumeType."""
    if not type_id:
        return {}
    values = _extra_specs(type_id)
    for field, limit in _qos_specs(type_id, size_gib).items():
        values[field] = _lowest(limit, values.get(field, 0))
    return values


def is_temporary_clone(volume: Volume) -> bool:
    """Whether Cinder only reads the volume and then deletes it, as for a backup."""
    return not (volume.use_quota or volume.is_migration_target())


def of_new(volume: Volume) -> Json:
    """Return the settings with which a volume is created."""
    if not is_temporary_clone(volume):
        return settings(volume.volume_type_id, volume.size)
    # Neither bad QoS specs nor a lack of room for a flattening must keep an existing volume from being backed up.
    return (_extra_specs(volume.volume_type_id) if volume.volume_type_id else {}) | {"no_flatten": True}


def qos_limits(type_id: str | None, size_gib: int) -> Json:
    """Return those of the type's settings that its QoS specs take part in."""
    if type_id and (fields := _qos_specs(type_id, size_gib)):
        return select(settings(type_id, size_gib), fields)
    return {}


def fixed_difference(wanted: Json, info: Json) -> str | None:
    """Describe a setting that differs from the volume's, and that Weft cannot change."""
    for name, field in (("encrypt", "encrypted"), ("block_bytes", "block_bytes")):
        if wanted.get(name, info[field]) != info[field]:
            return f"the type has weft:{name}={wanted[name]}, and volume {info['name']} has {info[field]}"
    return None


def _lowest(*limits: int) -> int:
    """Return the strictest limit, where 0 is none."""
    return min(filter(None, limits), default=0)


def _extra_specs(type_id: str) -> Json:
    readers = AT_CREATION | dict.fromkeys(LIMITS, _number)
    values = {}
    for key, text in volume_types.get_volume_type_extra_specs(type_id).items():
        scope, _, name = key.partition(":")
        if scope != "weft":
            continue
        try:
            if name not in readers:
                raise ValueError(f"it is unknown; use {', '.join(readers)}")
            values[name] = readers[name](text.strip())
        except ValueError as error:
            raise exception.InvalidVolumeType(reason=f"extra spec {f'{key}={text}'!r}: {error}") from error
    return values


def _qos_specs(type_id: str, size_gib: int) -> dict[str, int]:
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    if not qos:
        return {}
    numbers = {}
    for key, text in qos["specs"].items():
        try:
            if _is_for_weft(key, qos):
                numbers[key] = _number(text or "")
        except ValueError as error:
            reason = f"QoS spec {f'{key}={text}'!r} of {qos['name']!r}: {error}"
            raise exception.InvalidVolumeType(reason=reason) from error
    limits = {}
    for key, field in _QOS_FIELDS.items():
        if key in numbers:
            limits[field] = numbers[key]
        if f"{key}_per_gb" in numbers:
            scaled = max(numbers[f"{key}_per_gb"] * size_gib, numbers.get(f"{key}_per_gb_min", 0))
            limits[field] = _lowest(scaled, numbers.get(f"{key}_max", 0), numbers.get(key, 0))
    return limits


def _is_for_weft(key: str, qos: Mapping[str, Any]) -> bool:
    """Whether Weft enforces a QoS spec. Raise ValueError if the front end does not do so either."""
    if key.removeprefix("weft:") in LIMITS:
        raise ValueError(f"set it as the extra spec weft:{key.removeprefix('weft:')} of the volume type")
    if qos["consumer"] == "front-end":
        return False
    if key.endswith("_per_gb_min") and key.removesuffix("_min") not in qos["specs"]:
        raise ValueError("it has no effect without the spec that ends in _per_gb; add that or remove it")
    for total in _QOS_FIELDS:
        if key in (total, f"{total}_per_gb", f"{total}_per_gb_min"):
            return True
        # Beside a limit per GiB it is the upper bound. Otherwise it is QEMU's burst rate.
        if key == f"{total}_max" and f"{total}_per_gb" in qos["specs"]:
            return True
    if key not in _FRONT_END_QOS:
        raise ValueError(f"it is unknown; use {' or '.join(_QOS_FIELDS)}")
    if qos["consumer"] != "both":
        raise ValueError(f"only Nova enforces it; set the consumer to both, or use {' or '.join(_QOS_FIELDS)}")
    return False
