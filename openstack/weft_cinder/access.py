"""Grants hosts access to volumes, and revokes it when their last attachment goes.

Weft allows a host, and Cinder attaches an instance. Cinder does not tell a driver which attachment a call is about,
and changes the attachment's record only after the call. Two instances that detach at once thus each see the other,
and an instance that is attaching has no host yet. Counting calls does not help, because they are repeated. So a
revocation that is in doubt is deferred until Cinder's records have caught up.

The locks are local: Cinder runs one process for a back end, unless its driver declares active-active support.
"""

import ipaddress
import threading
import time
from collections.abc import Iterable
from typing import Any

from cinder import context, exception, objects
from cinder.db import api as db
from cinder.objects import Volume
from oslo_concurrency import lockutils
from oslo_log import log

from weft_cinder.client import Client, Json, path

LOG = log.getLogger(__name__)

#: The time within which Cinder records an attach or a detach, or has failed the request. It is five times the default
#: of `rpc_response_timeout`.
SETTLE_SECONDS = 300
#: The interval at which a deferred revocation reads Cinder's records (guessed).
POLL_SECONDS = 1
#: With a host's NQN, the key of the admin metadata that keeps a deferred revocation over a restart. The value is the
#: volume's name in Weft.
DEFERRED_PREFIX = "weft_detach:"
#: From this cluster level on, a secure cluster gives a host a secret unless the request names the host's addresses,
#: and a request says whether the host shares the volume.
_SAFE_LEVEL = 9


def host_of(connector: Json | None) -> str | None:
    """Return the host NQN of a connector, if it has a valid one."""
    nqn = (connector or {}).get("nqn")
    return nqn.strip() if isinstance(nqn, str) and nqn.strip().startswith("nqn.") else None


def _addresses(connector: Json, networks: list[str]) -> list[str]:
    """Return the addresses from which a connector's host may connect: its own, and the configured networks."""
    own = connector.get("ip")
    try:
        address = ipaddress.ip_address(own if isinstance(own, str) else "")
    except ValueError:
        address = None
    if address is not None and not address.is_unspecified:
        return [str(address), *networks]
    if not networks:
        way_out = "set my_block_storage_ip in nova.conf, or weft_host_networks in cinder.conf"
        raise exception.InvalidConnectorException(missing=f"ip, which is {own!r}; {way_out}")
    return networks


def _lock(volume_id: str) -> Any:
    return lockutils.lock(f"weft-access-{volume_id}")


def _attachments(volume_id: str) -> list[Any]:
    """Read them anew: those of a volume object date from the start of the request."""
    return list(objects.VolumeAttachmentList.get_all_by_volume_id(context.get_admin_context(), volume_id))


class Access:
    """The hosts of one back end's volumes."""

    def __init__(self, api: Client, networks: list[str] | None) -> None:
        """`networks` are those from which any host may connect, or `None` for an open cluster."""
        self._api = api
        self._networks = networks
        #: By attachment ID and host: until when a grant to that host may turn out to be for that attachment.
        self._attaching: dict[tuple[str, str], float] = {}
        self._attaching_lock = threading.Lock()
        #: By volume ID and host: when the revocation was last deferred. `None` cancels it. Each entry has one thread.
        self._deferred: dict[tuple[str, str], float | None] = {}

    def grant(self, volume: Volume, host: str, connector: Json) -> Json:
        """Allow a host, bound to its addresses because Nova cannot present a secret, and return how it connects."""
        request: Json = {"host": host}
        is_safe_level = self._api.call("GET", "/settings")["level"] >= _SAFE_LEVEL
        if self._networks is not None and is_safe_level:
            request["from"] = _addresses(connector, self._networks)
        with _lock(volume.id):
            attachments = _attachments(volume.id)
            reserved = [one.id for one in attachments if one.attach_status == "reserved"]
            if is_safe_level:
                request["shared"] = self._is_shared(volume, host, attachments)
            attached = self._api.call("POST", path("volumes", volume.name, "hosts"), request)
            now = time.monotonic()
            with self._attaching_lock:
                current = {key: deadline for key, deadline in self._attaching.items() if deadline > now}
                self._attaching = current | {(one, host): now + SETTLE_SECONDS for one in reserved}
            if not reserved:
                # Cinder itself connects, to copy data. No record will show that the host uses the volume.
                self._cancel(volume.id, host)
            return attached

    def _is_shared(self, volume: Volume, host: str, attachments: list[Any]) -> bool:
        """Tell whether Cinder knows of another host, as in a migration or an evacuation, or allows several."""
        recorded = {host_of(one.connector) for one in attachments}
        leaving = {other for volume_id, other in list(self._deferred) if volume_id == volume.id}
        return bool(volume.multiattach or (recorded | leaving) - {host, None})

    def release(self, volume: Volume, host: str, connector: Json | None) -> None:
        """End one use by a host. `connector` is that of the attachment that ends, or `None` if there is no record."""
        with _lock(volume.id):
            users = self._users(volume.id, host)
            # Instances can have equal connectors. After a recent detach, this call may be a repetition of that one.
            is_recent = self._deferred.get((volume.id, host)) is not None
            is_last = len(users) == 1 and connector is not None and users[0].connector == connector and not is_recent
            if users and not is_last:
                self._defer(volume, host)
            else:
                self._revoke(volume.name, host)

    def revoke_all(self, volume: Volume) -> None:
        """Revoke every host, whatever Cinder has recorded."""
        with _lock(volume.id):
            info = self._api.find("GET", path("volumes", volume.name))
            for host in info["allowed_hosts"] if info else []:
                self._revoke(volume.name, host)

    def resume(self, volumes: Iterable[Volume]) -> None:
        """Continue the revocations that were deferred when the service stopped."""
        for volume in volumes:
            for key, name in volume.admin_metadata.items():
                if key.startswith(DEFERRED_PREFIX):
                    with _lock(volume.id):
                        self._watch(volume.id, name, key.removeprefix(DEFERRED_PREFIX))

    def _users(self, volume_id: str, host: str) -> list[Any]:
        """Return the attachments that are on a host, or may be about to be."""
        now = time.monotonic()
        return [
            one
            for one in _attachments(volume_id)
            if (host_of(one.connector) == host if one.connector else self._attaching.get((one.id, host), 0) > now)
        ]

    def _revoke(self, name: str, host: str) -> None:
        if self._api.find("DELETE", path("volumes", name, "hosts", host)) is not None:
            LOG.info("Host %r has lost its access to volume %s.", host, name)

    def _defer(self, volume: Volume, host: str) -> None:
        record = {DEFERRED_PREFIX + host: volume.name}
        db.volume_admin_metadata_update(context.get_admin_context(), volume.id, record, False)
        self._watch(volume.id, volume.name, host)

    def _cancel(self, volume_id: str, host: str) -> None:
        if (volume_id, host) in self._deferred:
            db.volume_admin_metadata_delete(context.get_admin_context(), volume_id, DEFERRED_PREFIX + host)
            self._deferred[volume_id, host] = None

    def _watch(self, volume_id: str, name: str, host: str) -> None:
        if (volume_id, host) not in self._deferred:
            threading.Thread(target=self._poll, args=(volume_id, name, host), daemon=True).start()
        self._deferred[volume_id, host] = time.monotonic()

    def _poll(self, volume_id: str, name: str, host: str) -> None:
        while True:
            time.sleep(POLL_SECONDS)
            with _lock(volume_id):
                try:
                    if not self._settle(volume_id, name, host):
                        continue
                    self._cancel(volume_id, host)
                except exception.VolumeNotFound:
                    # Deleting and unmanaging a volume revoke all its hosts.
                    pass
                except Exception as error:
                    LOG.warning("Host %r keeps its access to volume %s until the next attempt: %s", host, name, error)
                    continue
                del self._deferred[volume_id, host]
                return

    def _settle(self, volume_id: str, name: str, host: str) -> bool:
        """Revoke a host if it has no attachment left. Return whether there is nothing more to wait for."""
        since = self._deferred[volume_id, host]
        if since is None:
            return True
        is_late = time.monotonic() > since + SETTLE_SECONDS
        users = self._users(volume_id, host)
        # A migration gives the ID to another volume of Weft, and moves the attachments after that.
        if Volume.get_by_id(context.get_admin_context(), volume_id).name != name:
            return True
        if not users:
            self._revoke(name, host)
        return not users or is_late
