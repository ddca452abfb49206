"""Decides whether Cinder may skip blocks of zeroes when it copies into a volume.

Cinder asks the destination's back end just before a copy, without naming the volume. Skipping is right only if the
destination reads as zeroes, so the capability is withdrawn while any copy could be into one that does not.
"""

from cinder import context, objects


def is_safe(host: str | None) -> bool:
    """Whether each copy into a volume of this back end is into a new volume that Cinder does not encrypt."""
    admin = context.get_admin_context()
    # A reimage from a snapshot copies over the old contents. A new volume has no previous status.
    downloading = objects.VolumeList.get_all(admin, filters={"host": host, "status": "downloading"})
    if any(volume.previous_status for volume in downloading):
        return False
    # Through dm-crypt, a block that was never written reads as noise.
    temporary = objects.VolumeList.get_all(admin, filters={"host": host, "use_quota": False})
    return not any(volume.is_migration_target() and volume.encryption_key_id for volume in temporary)
