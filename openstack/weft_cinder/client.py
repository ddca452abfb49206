"""A client of Weft's REST API that moves on to the next agent when one fails."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

import requests
from requests.adapters import HTTPAdapter

Json = dict[str, Any]

GIB = 1 << 30

#: Seconds to connect, and to wait for a response. An agent waits up to 15 s for each step of an operation.
TIMEOUT = (5, 90)
#: Seconds for which a request is repeated: long enough for an election and a failover.
RETRY_SECONDS = 60
#: Seconds for which a task may be blocked before a wait fails: long enough for the restart of a server. Guessed.
BLOCKED_SECONDS = 600


class ApiError(Exception):
    """A request has failed. The status is 0 if no agent has replied."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class _NamedServer(HTTPAdapter):
    """Checks certificates against one name, whatever the URL has."""

    def __init__(self, name: str) -> None:
        self._name = name
        super().__init__()

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        super().init_poolmanager(*args, server_hostname=self._name, assert_hostname=self._name, **options)


def path(*segments: str) -> str:
    """Join names into a path, each as one segment."""
    return "".join("/" + quote(segment, safe="") for segment in segments)


class Client:
    """Every request that the driver makes can be repeated, so any agent may get it."""

    def __init__(self, urls: Sequence[str], token: str | None, ca_file: str | None, server_name: str | None) -> None:
        self._urls = [url.strip().rstrip("/").removesuffix("/api/v1") + "/api/v1" for url in urls]
        self._current = 0
        self._session = requests.Session()
        # A proxy or a .netrc of the environment must not get or replace the token.
        self._session.trust_env = False
        self._session.verify = ca_file or True
        if token:
            self._session.headers["Authorization"] = f"Bearer {token.strip()}"
        if server_name:
            self._session.mount("https://", _NamedServer(server_name))

    def call(self, method: str, target: str, body: Json | None = None, query: Mapping[str, str] | None = None) -> Json:
        """Make a request, and repeat it while agents are down, busy or without a leader."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            index = self._current
            try:
                return self._send(method, self._urls[index] + target, body, query)
            except ApiError as error:
                if error.status not in (0, 429, 502, 503, 504) or time.monotonic() > deadline:
                    raise
            self._current = (index + 1) % len(self._urls)
            time.sleep(0.5)

    def _send(self, method: str, url: str, body: Json | None, query: Mapping[str, str] | None) -> Json:
        try:
            response = self._session.request(method, url, json=body, params=query, timeout=TIMEOUT)
        except requests.RequestException as error:
            is_untrusted = "CERTIFICATE_VERIFY_FAILED" in str(error) or "CertificateError" in str(error)
            is_lasting = is_untrusted or isinstance(error, ValueError)
            raise ApiError(400 if is_lasting else 0, f"{method} {url}: {error}") from error
        try:
            result: Json = response.json()
        except ValueError:
            raise ApiError(response.status_code, f"{method} {url}: {response.text[:200].strip()}") from None
        if not response.ok:
            hint = f"; {result['hint']}" if result.get("hint") else ""
            raise ApiError(response.status_code, f"{result.get('error', result)}{hint}")
        return result

    def find(self, method: str, target: str, query: Mapping[str, str] | None = None) -> Json | None:
        """Make a request about an object that may be gone."""
        try:
            return self.call(method, target, query=query)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def items(self, target: str) -> Iterator[Json]:
        """Return the items of all pages of a list."""
        query = {"limit": "1000"}
        while True:
            page = self.call("GET", target, query=query)
            yield from page["items"]
            if page["next"] is None:
                return
            query["after"] = page["next"]

    def wait(self, task: Json) -> None:
        """Wait for a task that runs in the cluster, unless its subject is deleted. A lasting block is an ApiError."""
        current: Json | None = task
        started = unblocked_at = time.monotonic()
        while current is not None and current["state"] == "running":
            # The cluster's tasks have a message only while they are blocked.
            if not current["message"]:
                unblocked_at = time.monotonic()
            elif time.monotonic() - unblocked_at > BLOCKED_SECONDS:
                raise ApiError(409, f"task {task['id']} makes no progress: {current['message']}")
            # The pause grows with the wait, so short work ends the wait soon, and long work costs few requests.
            time.sleep(min(0.003 + (time.monotonic() - started) / 8, 0.5))
            current = self.find("GET", path("tasks", task["id"]))
