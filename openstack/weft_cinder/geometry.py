"""The block sizes that instances see.

A partition table depends on the logical block size, so that must never change for a volume's contents. It is chosen
once and kept in Cinder's field `provider_geometry`, as "PHYSICAL LOGICAL". Clones inherit it, and Cinder copies it in
a migration. Without it Nova shows an instance 512-byte blocks, even on a volume with larger ones.
"""

from cinder import exception
from cinder.objects import Volume

from weft_cinder.client import Json

#: Weft writes whole blocks of this size, and Linux reports it for every volume.
PHYSICAL_BYTES = 4096
#: Most images of operating systems need it.
DEFAULT_LOGICAL_BYTES = 512


def choose(block_bytes: int, disk_geometry: str | None) -> str | None:
    """Return the geometry of a volume that is new to Cinder. `disk_geometry` is Cinder's option for a back end."""
    if disk_geometry and block_bytes == DEFAULT_LOGICAL_BYTES:
        return None
    return f"{PHYSICAL_BYTES} {block_bytes}"


def block_bytes(volume: Volume, wanted: int | None) -> int:
    """Return the block size of an empty volume whose type asks for `wanted`."""
    if not volume.provider_geometry:
        return DEFAULT_LOGICAL_BYTES if wanted is None else wanted
    logical = int(volume.provider_geometry.split()[1])
    if wanted not in (None, logical):
        raise exception.InvalidVolumeType(
            reason=f"the type has weft:block_bytes={wanted}, and the contents of the volume need {logical}; "
            "choose another type, or copy the files to a new volume"
        )
    return logical


def connection_data(volume: Volume) -> Json:
    """Return the fields for Nova, which needs strings: it puts them into libvirt's XML as they are."""
    if not volume.provider_geometry:
        return {}
    physical, logical = volume.provider_geometry.split()
    return {"physical_block_size": physical, "logical_block_size": logical}
