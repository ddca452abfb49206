"""Compares what `weft health` says with what the test has done to the cluster."""

import json
import threading
import time

# No step of the story justifies these, not even for a moment.
NEVER = {"volume_lost", "data_damaged", "blocks_lost", "pool_full", "metadata_outdated", "task_failed", "volume_locked"}
UNAVAILABLE = {"volume_unavailable", "store_unavailable"}
SEVERE = ("warning", "error")
EXIT_CODES = {"ok": 0, "warning": 1, "error": 2}


class Health:
    """Also asks once a second, on a thread of its own."""

    def __init__(self, site):
        self.site = site
        self.seen = {}
        # Findings that stay over several steps, each with its subjects.
        self.standing = {}
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.watch, daemon=True)
        self.thread.start()
        site.cleanup.callback(self.stopping.set)

    def findings(self):
        """Returns the warnings and errors by their codes."""
        done = self.site.attempt("--json", "health")
        report = json.loads(done.stdout)
        assert done.returncode == EXIT_CODES[report["status"]], done
        checks = {check["code"]: check for check in report["checks"] if check["severity"] in SEVERE}
        assert bool(checks) == (report["status"] != "ok"), report
        return checks

    def notes(self):
        """Returns the subjects of the notes by their codes."""
        checks = json.loads(self.site.attempt("--json", "health").stdout)["checks"]
        return {check["code"]: check["subjects"] for check in checks if check["severity"] not in SEVERE}

    def watch(self):
        while not self.stopping.wait(1):
            self.seen.update(self.findings())

    def expect(self, *, may=(), seconds=300, **subjects):
        """Waits until health has exactly these codes, each with these subjects, apart from the codes in `may`."""
        deadline = time.monotonic() + seconds
        expected = {code: sorted(names) for code, names in (self.standing | subjects).items()}
        while True:
            checks = self.findings()
            if {code: sorted(check["subjects"]) for code, check in checks.items() if code not in may} == expected:
                return
            assert time.monotonic() < deadline, f"expected {expected}, and health says {json.dumps(checks, indent=2)}"
            time.sleep(1)

    def take_seen(self, *, is_outage):
        """Returns the codes that have appeared since the last call."""
        assert self.thread.is_alive(), "health gave a malformed reply"
        seen = self.seen
        self.seen = {}
        untrue = [check for code, check in seen.items() if code in (NEVER if is_outage else NEVER | UNAVAILABLE)]
        assert not untrue, untrue
        return sorted(seen)
