"""The web console in headless Chromium."""

import os
import re
import subprocess
import threading
import uuid

import requests
from conftest import Cluster, wait_until
from console_page import (
    HOSTILE,
    acknowledge,
    cancel,
    card,
    closed,
    confirm,
    follow,
    refused,
    repository,
    row,
    screenshot,
    sign_in,
    submit,
    visit,
)
from playwright.sync_api import Page, Route, expect

pytest_plugins = ["console_page"]


def test_an_operator_signs_in_and_manages_a_volume(cluster, page):
    cluster.form()
    page.goto("https://127.0.1.1:8420/#/volumes")
    page.get_by_label("Token").fill("wrong")
    page.get_by_role("button", name="Sign in").click()
    expect(page.locator(".problem")).to_contain_text("access denied")
    screenshot(page, "sign-in")
    page.get_by_label("Token").fill("")
    page.get_by_label("file").set_input_files(next(cluster.directory.glob("weft/credentials/*.pem")))
    page.get_by_role("button", name="Sign in").click()

    submit(page, "Create volume", "Create", name="<b>x</b>", size="1GiB")
    expect(page.locator("dialog .problem")).to_contain_text("<b>x</b> is invalid")
    screenshot(page, "create")
    page.locator("dialog [name=name]").fill("db")
    page.locator("dialog [name=size]").fill("1.5 g")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("db healthy")
    submit(page, "Take snapshot", name="monday")
    submit(page, "Clone", name="copy")
    for action, name in [("Take snapshot", "monday"), ("Clone", "copy")]:
        closed(page)
        submit(page, action, name=name)
        expect(page.locator("dialog .problem")).to_contain_text(f"called {name} exists already")
        page.get_by_role("button", name="Cancel").click()
    submit(page, "Grow", size="3GB")
    refused(page, "“3GB” is not a size")
    confirm(page, "Grow", size="1MiB")
    refused(page, "shrink")
    confirm(page, "Grow", size="2GiB")
    submit(page, "Attach", host=f" {HOSTILE} ")
    expect(page.locator("dialog pre")).to_contain_text("transport=tcp,traddr=127.0.1.")
    commands = page.locator("dialog pre").inner_text()
    acknowledge(page, "is attached")
    page.get_by_role("button", name="Connect lines").click()
    assert sorted(page.locator("dialog pre").inner_text().splitlines()) == sorted(commands.splitlines())
    acknowledge(page, "Connect a host")
    info = cluster.weft("volume", "show", "db")["info"]
    assert (info["size_bytes"], info["snapshots"], info["allowed_hosts"]) == (2 << 30, 1, [HOSTILE])
    assert cluster.weft("volume", "show", "copy")["info"]["clone_of"] == "db@monday"
    expect(page.get_by_role("cell", name=HOSTILE, exact=True)).to_be_visible()
    screenshot(page, "volume")
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    submit(page, "Detach")
    expect(page.get_by_text("No host may use this volume.")).to_be_visible()

    follow(page, "Events")
    expect(page.locator("main")).to_contain_text(HOSTILE)
    page.goto("https://127.0.1.1:8420/#/volumes/<img src=x onerror=alert(3)>")
    expect(page.locator("main")).to_contain_text("<img src=x onerror=alert(3)> not found")
    assert page.locator("main img, main script").count() == 0

    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Token").fill(cluster.credential("viewer", "--role", "read-only"))
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Volumes").click()
    page.get_by_label("Search volumes").fill("COP")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.locator("main").get_by_role("button")).to_have_count(0)
    cluster.weft("credential", "revoke", "viewer")
    expect(page.locator(".sign-in")).to_contain_text("has been revoked")


def test_a_share_is_managed_and_says_why_it_is_not_served(cluster, page):
    cluster.form()
    sign_in(page, cluster.token, "shares")
    expect(page.get_by_text("There are no shares yet.")).to_be_visible()
    submit(page, "Create share", "Create", name="isos", size="1GiB", address="127.0.0.50")
    refused(page, "cannot move between servers")
    # A share that no machine may mount needs no server, so the call does not wait for one.
    confirm(page, "Create", address="192.0.2.50")
    title = page.get_by_role("heading", level=1)
    expect(title).to_have_text("isos idle")
    expect(card(page, "Share")).to_contain_text("mount -t nfs4 -o hard 192.0.2.50:/ /mnt/isos")
    clients = card(page, "Allowed machines")
    expect(clients).to_contain_text("No machine may mount it.")

    # No share service runs. The change is made, and the dialogue says why it has no effect yet.
    submit(clients, "Allow", networks="192.0.2.0/28")
    refused(page, "the service weft-share does not run")
    cancel(page)
    expect(title).to_have_text("isos unavailable")
    expect(card(page, "Share")).to_contain_text("the service weft-share does not run")
    expect(row(clients, "192.0.2.0/28")).to_contain_text("read and write")
    screenshot(page, "share")
    follow(page, "Shares")
    expect(title).to_have_text("Shares")
    expect(row(page, "isos")).to_contain_text(re.compile(r"unavailable.*192\.0\.2\.50"))
    follow(row(page, "isos"), "isos")
    submit(row(clients, "192.0.2.0/28"), "Deny")
    closed(page)
    expect(title).to_have_text("isos idle")

    submit(page, "Grow", size="2GiB")
    closed(page)
    expect(card(page, "Share")).to_contain_text(re.compile(r"2(\.0+)?\sGiB"))
    assert cluster.weft("volume", "show", "isos")["info"]["size_bytes"] == 2 << 30
    follow(card(page, "Share"), "isos")
    expect(page.get_by_role("link", name="Open the share")).to_be_visible()
    expect(page.get_by_role("button", name="Attach", exact=True)).to_have_count(0)
    follow(page, "Open the share")
    expect(title).to_have_text("isos idle")
    submit(page, "Delete", confirmation="isos")
    expect(page.get_by_text("There are no shares yet.")).to_be_visible()
    assert cluster.weft("share", "list") == []


def test_the_overview_follows_load_a_drain_and_the_loss_of_nodes(cluster, page):
    for number in range(1, 7):
        cluster.start(number, rack=f"rack{(number + 2) // 3}", drives=2)
    cluster.form(nodes=6)
    data = cluster.directory / "data"
    data.write_bytes(os.urandom(1 << 20) * 256)
    for name in ("db", "logs"):
        cluster.weft("volume", "import", data, name)
    sign_in(page, cluster.token)
    expect(page.get_by_role("heading", level=1)).to_have_text("Healthy")
    expect(page.locator(".node")).to_have_count(6)

    stop = threading.Event()

    def load():
        while not stop.is_set():
            for command in (["export", "db", "-"], ["import", data, "scratch"], ["delete", "scratch"]):
                options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "env": cluster.environment}
                subprocess.run([cluster.program, "volume", *command], **options)

    cluster.weft("cluster", "set", "--rebuild-min-rate", "1MiB/s", "--rebuild-max-rate", "1MiB/s")
    loader = threading.Thread(target=load)
    loader.start()
    try:
        expect(page.locator(".scale").first).to_contain_text("peak")
        cluster.kill(5)
        expect(page.locator(".node.error")).to_contain_text("n5")
        cluster.weft("node", "out", "n5")
        expect(page.get_by_text("left to move at")).to_be_visible()
        wait_until(lambda: len(page.locator("polyline").first.get_attribute("points").split()) > 12)
        screenshot(page, "overview")
        page.emulate_media(color_scheme="dark")
        screenshot(page, "overview-dark")
    finally:
        stop.set()
        loader.join()

    page.get_by_role("link", name="n6 up").click()
    page.get_by_role("link", name="n6-drive1").first.click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Drive n6-drive1 online")
    follow(card(page, "Drive"), "n6")
    expect(page.get_by_role("heading", level=1)).to_have_text("Node n6 up")
    submit(page, "Drain")
    closed(page)
    follow(page, "Overview")
    expect(page.get_by_role("link", name="n6 draining")).to_be_visible()
    assert cluster.weft("node", "show", "n6")["info"]["draining"]
    for number in (2, 3, 4, 6):
        cluster.kill(number)
    expect(page.get_by_role("heading", level=1)).to_have_text("Needs action now")
    expect(page.locator("#outage")).to_contain_text("no leader")
    screenshot(page, "no-leader")
    cluster.kill(1)
    expect(page.locator("#outage")).to_contain_text("This agent does not reply")


def test_300_volumes_are_searched_sorted_and_paged_and_a_failed_node_comes_first(cluster, page):
    for number in range(1, 5):
        cluster.start(number, size="64G")
    cluster.form(nodes=4, secure=False)
    api = "http://127.0.1.1:8420/api/v1"
    claims = [f"pvc-{uuid.uuid5(uuid.NAMESPACE_OID, str(number))}" for number in range(288)]
    machines = [f"vm{number}" for number in range(1, 13)]
    for number, name in enumerate(claims + machines):
        created = requests.post(f"{api}/volumes", json={"name": name, "size_bytes": (number + 1) << 20}, timeout=120)
        assert created.status_code == 201, created.text

    page.goto("http://127.0.1.1:8420/#/volumes")
    names = page.locator("tbody td:first-child")
    search = page.get_by_label("Search volumes")
    expect(page.get_by_role("link", name="healthy 300")).to_be_visible()
    expect(names).to_have_count(25)
    assert page.evaluate("document.documentElement.scrollHeight") < 1300
    follow(page, "Size")
    expect(names.first).to_have_text("vm12")
    follow(page, "Size")
    expect(names).to_have_text(claims[:25])
    follow(page, "Last")
    expect(page.locator(".pager")).to_contain_text("276–300 of 300")
    follow(page, "Name")
    search.press_sequentially("VM default")
    expect(names).to_have_text(machines)
    search.fill("<b>&q=%")
    expect(page.get_by_text("No volumes match this search.")).to_be_visible()
    page.reload()
    expect(search).to_have_value("<b>&q=%")

    # An update inserts a row above the focused one, and later ones arrive while a dialogue is open.
    search.fill("vm")
    focused = page.get_by_role("link", name="vm5", exact=True)
    focused.focus()
    cluster.weft("volume", "create", "vm0", "--size", "1MiB")
    expect(names).to_have_text(["vm0", *machines])
    expect(focused).to_be_focused()
    search.fill("pvc")
    follow(page, "Next")
    page.get_by_role("button", name="Create volume").click()
    page.keyboard.type("half")
    cluster.weft("volume", "delete", "vm0")
    expect(page.locator(".chips")).to_contain_text("all 300")
    expect(page.locator("dialog [name=name]")).to_be_focused()
    expect(page.locator("dialog [name=name]")).to_have_value("half")
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Create volume")).to_be_focused()
    expect(search).to_have_value("pvc")
    expect(page.locator(".pager")).to_contain_text("26–50 of 288")

    follow(page, "Overview")
    cluster.kill(4)
    findings = page.locator(".finding")
    critical = findings.get_by_role("link", name=re.compile(r"^\d+ critical volumes"))
    expect(critical).to_be_visible()
    expect(findings.first).to_contain_text("nodes that are down: n4")
    expect(findings.first.locator(".effect").filter(has_text="critical volumes")).to_be_visible()
    expect(page.locator(".verdict")).to_contain_text("300 of 300 volumes serving")
    expect(page.locator(".verdict")).not_to_contain_text("pvc-")
    recent = card(page, "Recent events")
    expect(recent).to_contain_text(re.compile(r"node n4 is down.*\d+ volumes became critical"))
    screenshot(page, "300-overview")
    critical.click()
    expect(page.locator(".chip[aria-current]")).to_contain_text("critical")
    expect(page.locator("tbody .badge")).to_have_text(["critical"] * 25)
    screenshot(page, "300-volumes")
    page.go_back()
    follow(findings.first, "n4")
    expect(page.get_by_role("heading", level=1)).to_have_text("Node n4 down")

    follow(page, "Events")
    expect(page.locator("tbody")).to_contain_text(re.compile(r"node n4 is down.*\d+ volumes failed over"))
    screenshot(page, "300-events")
    page.get_by_role("link", name="volumes failed over").click()
    expect(row(page, "the agent on n4 failed")).to_have_count(25)
    page.locator("tbody a").first.click()
    card(page, "Access").get_by_role("link").click()
    card(page, "Node").get_by_role("link").click()
    expect(page.locator(".chip").first).to_contain_text("owner n")
    expect(names).to_have_count(25)
    assert len(set(page.locator("tbody td:nth-child(7)").all_inner_texts())) == 1

    search.press_sequentially("pvc")
    for number in (2, 3):
        cluster.kill(number)
    expect(page.locator(".verdict")).to_contain_text("no leader")
    expect(search).to_be_focused()
    expect(search).to_have_value("pvc")


def test_an_incident_stands_above_its_effects_also_if_they_were_recorded_first(cluster, page):
    cluster.start(1)
    page.goto("http://127.0.1.1:8420/")
    history = [
        (0, "node_up", None, ["n1"]),
        (5000, "owner_changed", "spreading", ["late"]),
        (9000, "volume_health_changed", None, ["a", "b"]),
        (9002, "node_down", "timeout", ["n2"]),
        (9003, "volume_health_changed", None, ["c", "d"]),
        (9004, "volume_deleted", None, ["e"]),
        (9600, "drive_out", None, ["d1", "d2", "d3", "d4"]),
        (9601, "rebuild_started", None, ["a"]),
    ]
    events = [
        {"time": time, "kind": kind, "cause": cause, "subject": subject, "message": "", "actor": None}
        for time, kind, cause, subjects in history
        for subject in subjects
    ]
    arranged = page.evaluate(
        """async (events) => {
            const { arrange } = await import("/console/history.js");
            const names = (groups) => groups.map((group) => group.map((event) => event.subject).join(" "));
            const entries = arrange(events.map((event, sequence) => ({ ...event, sequence })));
            return entries.map((entry) => [names(entry.groups), names(entry.effects)]);
        }""",
        events,
    )
    assert arranged == [[["d1 d2 d3 d4"], ["a"]], [["e"], []], [["n2"], ["a b c d"]], [["late"], []], [["n1"], []]]


def test_the_verdict_shortens_uuids_and_keeps_the_text_of_details(cluster, page):
    cluster.start(1)
    page.goto("http://127.0.1.1:8420/")
    claim = "pvc-0abdf48e-8951-572c-9176-397f800b77c7"
    checks = [
        ("volume_lost", "error", "lost", [claim, "db"], ["missing d1, d2", "<b>x</b> (a), b"], 2),
        ("volume_degraded", "warning", "degraded", [claim, "db"], ["1 to spare"] * 2, 9),
        ("drive_failed", "warning", "failed", ["d1", "d10"], ["", ""], 2),
        ("of_a_later_release", "warning", "new: x", ["x"], [""], 1),
        ("drive_drained", "note", "in other words", ["d3"], [], 1),
    ]
    findings = page.evaluate(
        """async (checks) => {
            const { verdict } = await import("/console/health.js");
            const check = ([code, severity, summary, subjects, details, count]) =>
                ({ code, severity, message: summary, summary, subjects, details, count });
            const findings = [...verdict({ status: "error", checks: checks.map(check) }).querySelectorAll(".finding")];
            return findings.map((finding) => [finding.children[1].textContent, finding.querySelector("a")?.hash ?? ""]);
        }""",
        [list(check) for check in checks],
    )
    assert findings == [
        ["failed: d1, d10", "#/drives/d1"],
        ["lost: pvc-0abdf48e… (missing d1, d2), db (<b>x</b> (a), b)", f"#/volumes/{claim}"],
        ["9 degraded: db and 8 more", "#/volumes?state=degraded"],
        ["new: x", ""],
        ["in other words", ""],
    ]


def test_the_verdict_shows_each_cause_once_with_its_consequences_and_one_action(cluster, page):
    cluster.start(1)
    page.goto("http://127.0.1.1:8420/")
    checks = [
        ("volume_critical", "error", "db", {"causes": ["node_down", "drive_failed"]}),
        ("drive_failed", "warning", "d1", {}),
        ("node_down", "warning", "n2", {}),
        ("volume_degraded", "warning", "logs", {"causes": ["absent", "node_down"]}),
        ("no_voter_to_spare", "note", "n3", {"causes": ["node_down"]}),
    ]
    findings = page.evaluate(
        """async (checks) => {
            const { verdict } = await import("/console/health.js");
            const check = ([code, severity, name, causes]) => ({
                code, severity, message: `${code}: ${name}`, action: `fix ${name}`, subjects: [name], count: 1,
                summary: code, details: [""], advice: [], ...causes,
            });
            const findings = [...verdict({ status: "error", checks: checks.map(check) }).querySelectorAll(".finding")];
            return findings.map((finding) => [
                ...[...finding.children].map((part) => part.textContent),
                [...finding.querySelectorAll(".effect a")].map((link) => link.hash),
            ]);
        }""",
        [list(check) for check in checks],
    )
    links = ["#/volumes/db", "#/nodes/n3"]
    assert findings == [
        ["error", "node_down: n2", "volume_critical: db", "no_voter_to_spare: n3", "fix n2", links],
        ["warning", "drive_failed: d1", "fix d1", []],
        ["warning", "volume_degraded: logs", "fix logs", []],
    ]


def test_pools_limits_schedules_revert_and_the_trash(cluster, page):
    cluster.form()
    sign_in(page, cluster.token, "pools")
    submit(page, "Create pool", "Create", name="fast", ec="2+1")
    expect(page.get_by_role("heading", level=1)).to_have_text("Pool fast")
    page.get_by_role("button", name="Change").click()
    # The dialogue must not undo what was changed behind it.
    cluster.weft("pool", "set", "fast", "--compression", "lz4")
    confirm(page, "Save", quota_bytes="1GiB", trash_seconds="a week")
    expect(page.locator("dialog .problem")).to_contain_text("“a week” is not a duration")
    confirm(page, "Save", trash_seconds="7d")
    closed(page)
    pool = cluster.weft("pool", "show", "fast")["info"]
    assert (pool["quota_bytes"], pool["trash_seconds"], pool["compression"]) == (1 << 30, 7 * 86400, "lz4")
    screenshot(page, "pool")

    follow(page, "0 volumes")
    submit(page, "Create volume", "Create", name="db", size="8MiB")
    submit(page, "Change limits", "Save", max_iops="5,000", max_bytes_per_second="200MiB/s", weight="400")
    expect(card(page, "Limits")).to_contain_text("200 MiB/s")
    submit(page, "Change limits", "Save", max_iops="")
    closed(page)
    info = cluster.weft("volume", "show", "db")["info"]
    assert info["pool"] == "fast"
    assert info["qos"] == {"max_iops": 0, "max_bytes_per_second": 200 << 20, "burst_ms": 100, "weight": 400}

    submit(page, "Take snapshot", name="monday")
    submit(row(card(page, "Snapshots"), "monday"), "Revert", confirmation="monday")
    expect(page.locator("dialog .problem")).to_have_text("That is not the name db.")
    screenshot(page, "revert")
    assert "volume_reverted" not in str(cluster.weft("events", "db"))
    confirm(page, "Revert", confirmation="db")
    acknowledge(page, "It has the contents of monday.")
    assert "volume_reverted" in str(cluster.weft("events", "db"))

    submit(page, "Schedule snapshots", "Save", every="1 hour", keep="24")
    refused(page, "“1 hour” is not a duration")
    confirm(page, "Save", every="1h")
    closed(page)
    follow(page, "Schedules")
    submit(row(page, "db"), "Change", "Save", keep="12")
    closed(page)
    [schedule] = cluster.weft("snapshot", "schedule", "list")
    assert (schedule["every_seconds"], schedule["keep"]) == (3600, 12)
    submit(row(page, "db"), "Remove")
    closed(page)
    assert cluster.weft("snapshot", "schedule", "list") == []

    page.goto("https://127.0.1.1:8420/#/volumes/db")
    submit(page, "Delete", confirmation="db")
    closed(page)
    follow(page, "Overview")
    expect(page.locator(".verdict")).to_contain_text("0 of 0 volumes")
    follow(page, "Trash")
    submit(row(page, "db"), "Restore", name="old")
    expect(page.get_by_role("heading", level=1)).to_contain_text("old")
    assert cluster.weft("volume", "show", "old")["info"]["uuid"] == info["uuid"]

    # While the dialogue is open, the trash is shortened, and then another volume gets the name.
    page.get_by_role("button", name="Delete").first.click()
    expect(page.locator("dialog")).to_contain_text("It stays in the trash for 7d.")
    cluster.weft("pool", "set", "fast", "--trash", "1h")
    confirm(page, "Delete", confirmation="old")
    expect(page.locator("dialog .problem")).to_contain_text("The trash of pool fast was changed meanwhile.")
    cluster.weft("volume", "delete", "old")
    cluster.weft("volume", "create", "old", "--size", "8MiB")
    cluster.weft("snapshot", "create", "old", "s")
    confirm(page, "Delete", confirmation="old")
    expect(page.locator("dialog .problem")).to_contain_text("Another volume is now called old.")
    page.keyboard.press("Escape")
    expect(card(page, "Storage")).to_contain_text("default")
    expect(card(page, "Snapshots").locator("tbody td:first-child")).to_have_text(["s"])
    submit(page, "Delete", confirmation="old")
    expect(page.locator("dialog .problem")).to_contain_text("together with its snapshots")
    page.get_by_label("Also delete its 1 snapshot").check()
    cluster.weft("volume", "attach", "old", "--host", "nqn.2014-08.org.example:host")
    confirm(page, "Delete")
    expect(page.locator("dialog .problem")).to_contain_text("Detach nqn.2014-08.org.example:host first.")
    cluster.weft("volume", "detach", "old", "--host", "nqn.2014-08.org.example:host")
    confirm(page, "Delete")
    expect(page.get_by_text("There are no volumes yet.")).to_be_visible()

    follow(page, "Trash")
    submit(row(page, "old"), "Purge", confirmation="old")
    expect(page.get_by_text("The trash is empty.")).to_be_visible()
    page.goto("https://127.0.1.1:8420/#/pools/fast")
    submit(page, "Delete")
    expect(page.locator("tbody td:first-child")).to_have_text(["default"])


def test_a_volume_shows_its_protection_and_the_gaps(cluster: Cluster, page: Page) -> None:
    cluster.form()
    data = cluster.directory / "data"
    data.write_bytes(os.urandom(1 << 20))
    cluster.weft("volume", "import", data, "base", "--ec", "2+0", "--no-redundancy")
    cluster.weft("snapshot", "create", "base", "s")
    cluster.weft("pool", "create", "safe", "--ec", "2+1")
    cluster.weft("volume", "clone", "base@s", "db", "--pool", "safe", "--no-flatten")
    sign_in(page, cluster.token)
    follow(page.locator(".finding").filter(has_text="not yet as their settings promise"), "db")
    protection = card(page, "Protection")
    one = "1 server or 1 drive"
    expect(protection.locator("dd")).to_have_text(["nothing", one, "no", "default, safe", "none found"])
    expect(protection.locator(".finding .badge.note")).to_have_text("declined")
    expect(protection.locator(".finding")).to_contain_text("some data is read from the base base")
    expect(protection.locator("code")).to_have_text("weft volume flatten db --wait")
    screenshot(page, "protection")
    cluster.weft("volume", "flatten", "db", "--wait")
    expect(protection.locator("dd")).to_have_text([one, one, "no", "safe", "none found"])
    expect(protection.locator(".finding")).to_have_count(0)

    # Replies that this cluster does not give: damage, markup in a message, and an older leader's lack of a verdict.
    info = cluster.weft("volume", "show", "db")["info"] | {"encrypted": True}
    gap = {"cause": "plain_base", "state": "no_room", "at_risk": True, "remaining_bytes": 1 << 30}
    info["protection"] |= {"damaged": True, "gaps": [gap | {"message": HOSTILE, "action": HOSTILE, "advice": []}]}

    def reply(route: Route) -> None:
        route.fulfill(json=info)

    page.route("**/api/v1/volumes/db", reply)
    expect(protection.locator(".badge.error")).to_have_text("some blocks cannot be read")
    expect(protection.locator(".badge.warning")).to_have_text(["not all data", "no room"])
    expect(protection).to_contain_text(f"{HOSTILE} (up to 1 GiB to copy)")
    assert page.locator("main img, main script").count() == 0
    info["protection"] = None
    expect(protection).to_contain_text("Unknown")


def test_a_change_that_lowers_protection_needs_consent_to_the_refusal_shown(cluster: Cluster, page: Page) -> None:
    cluster.form(nodes=4)
    cluster.weft("pool", "set", "default", "--ec", "2+2")
    cluster.weft("pool", "create", "other", "--ec", "2+2")
    cluster.weft("volume", "create", "base", "--size", "8MiB")
    cluster.weft("snapshot", "create", "base", "s")
    cluster.weft("volume", "clone", "base@s", "first", "--pool", "other")
    sign_in(page, cluster.token, "pools/default")
    problem, consent = page.locator("dialog .problem"), page.get_by_label("Accept less protection")

    def needs_consent(action: str, text: str) -> None:
        with page.expect_response(lambda response: response.status == 409):
            confirm(page, action)
        expect(problem).to_contain_text(text)
        expect(problem).not_to_contain_text("allow_less_protection")
        expect(consent).not_to_be_checked()

    submit(page, "Change", "Save", shards_per_domain="many")
    expect(problem).to_contain_text("is not a whole number")
    expect(consent).to_have_count(0)
    page.locator("dialog [name=shards_per_domain]").fill("2")
    for _ in range(2):
        needs_consent("Save", "volume first would survive 1 server or 2 drives")
    screenshot(page, "consent")
    consent.check()
    cluster.weft("volume", "clone", "base@s", "second", "--pool", "other")
    needs_consent("Save", "volume second would survive")
    assert cluster.weft("pool", "show", "default")["info"]["shards_per_domain"] == 1
    consent.check()
    confirm(page, "Save")
    closed(page)
    assert cluster.weft("pool", "show", "default")["info"]["shards_per_domain"] == 2

    follow(page, "Volumes")
    expect(page.get_by_label("Search volumes")).to_be_visible()
    warnings = page.locator("#warnings")
    lowered = "volume {} would survive 1 server or 2 drives, instead of"
    expect(warnings).to_contain_text(lowered.format("first"))
    expect(warnings).to_contain_text(lowered.format("second"))
    screenshot(page, "warnings")
    warnings.get_by_role("button", name="Dismiss").click()
    expect(warnings).to_be_hidden()
    parse = 'async (header) => (await import("/console/api.js")).parseWarnings(header)'
    assert page.evaluate(parse, r"volume a\'s \u{e9}, or \\u{41}, volume b") == r"volume a's é, or \u{41}, volume b"


def test_a_drain_that_lowers_protection_needs_consent(cluster: Cluster, page: Page) -> None:
    for number in range(1, 4):
        cluster.start(number, drives=2)
    cluster.form()
    cluster.weft("pool", "create", "drives", "--ec", "2+1", "--domain", "drive")
    cluster.weft("volume", "create", "db", "--size", "8MiB", "--pool", "drives")
    sign_in(page, cluster.token, "nodes/n3")
    submit(page, "Drain")
    expect(page.locator("dialog .problem")).to_contain_text("volume db would survive 1 drive but no server")
    assert not cluster.weft("node", "show", "n3")["info"]["draining"]
    page.get_by_label("Accept less protection").check()
    confirm(page, "Drain")
    closed(page)
    assert cluster.weft("node", "show", "n3")["info"]["draining"]


def test_labels_select_volumes_and_schedules(cluster, page):
    cluster.form()
    cluster.weft("volume", "create", "other", "--size", "8MiB", "--label", "app=web")
    sign_in(page, cluster.token, "volumes")
    submit(page, "Create volume", "Create", name="db", size="8MiB", labels="app=db, old=1")
    page.get_by_role("button", name="Change labels").click()
    # The dialogue must not undo what was changed behind it.
    cluster.weft("volume", "set", "db", "--label", "claim=data")
    confirm(page, "Save", labels="app=db, tier=gold")
    closed(page)
    assert cluster.weft("volume", "show", "db")["info"]["labels"] == {"app": "db", "claim": "data", "tier": "gold"}
    follow(card(page, "Labels"), "tier=gold")
    expect(page.locator("tbody tr td:first-child")).to_have_text(["db"])

    follow(page, "Schedules")
    submit(page, "Add a selector", "Save", selector="app, tier != gold", every="1d", keep="3")
    expect(row(card(page, "Snapshot schedules"), "other")).to_contain_text("by app,tier!=gold")
    follow(card(page, "Snapshots by labels"), "app,tier!=gold")
    expect(page.locator("tbody tr td:first-child")).to_have_text(["other"])
    follow(page, "Schedules")
    submit(card(page, "Snapshots by labels"), "Remove")
    closed(page)
    assert cluster.weft("snapshot", "schedule", "list") == []


def test_backups_are_made_scheduled_verified_restored_and_deleted(cluster, page):
    cluster.form(api=repository(cluster))
    data = cluster.directory / "data"
    data.write_bytes(os.urandom(1 << 20))
    cluster.weft("volume", "import", data, "db")
    sign_in(page, cluster.token, "volumes/db")
    submit(page, "Back up now", "Back up", name="monday")
    acknowledge(page, "Backup db@monday is complete.")
    follow(page, "Show backups")
    submit(row(page, "monday"), "Verify")
    acknowledge(page, "No damage was found in 1 backup.")
    submit(row(page, "monday"), "Restore", name="db")
    acknowledge(page, "failed")
    submit(row(page, "monday"), "Restore", name="copy")
    acknowledge(page, "Volume copy is restored.")
    cluster.weft("volume", "export", "copy", cluster.directory / "copy")
    assert (cluster.directory / "copy").read_bytes() == data.read_bytes()
    expect(card(page, "Tasks of this agent")).to_contain_text("restore db")
    screenshot(page, "backups")
    page.get_by_role("button", name="Dismiss").click()
    expect(card(page, "Tasks of this agent")).to_have_count(0)
    (cluster.directory / "other").write_bytes(os.urandom(1 << 20))
    cluster.weft("volume", "import", cluster.directory / "other", "db", "--update")
    submit(row(page, "monday"), "Restore in place", confirmation="db")
    acknowledge(page, "Volume db is restored.")
    cluster.weft("volume", "export", "db", cluster.directory / "db")
    assert (cluster.directory / "db").read_bytes() == data.read_bytes()

    files = [file for file in (cluster.directory / "backups").rglob("*") if file.is_file()]
    max(files, key=lambda file: file.stat().st_size).write_bytes(b"damaged")
    submit(row(page, "monday"), "Verify")
    acknowledge(page, "Damage was found in 1 backup")
    submit(row(page, "db").filter(has=page.get_by_role("button", name="Verify")), "Delete", confirmation="monday")
    acknowledge(page, "Deleted 1 backup")
    expect(page.get_by_text("Repository nas has no backups of this volume.")).to_be_visible()

    page.goto("https://127.0.1.1:8420/#/pools/default")
    submit(page, "Schedule backups", "Save")
    expect(page.locator("dialog .problem")).to_contain_text("retention.keep")
    screenshot(page, "schedule-backups")
    confirm(page, "Save", keep_daily="7", at="2:30 Berlin", max_bytes_per_second="50MiB/s")
    expect(page.locator("dialog .problem")).to_contain_text("is not a time of day")
    confirm(page, "Save", at="2:30 Europe/Berlin")
    closed(page)
    follow(page, "Schedules")
    schedules = card(page, "Backup schedules")
    expect(row(schedules, "copy").locator(".badge")).to_have_text("ok")
    expect(row(schedules, "copy").get_by_role("button")).to_have_count(0)
    submit(schedules, "Change", "Save", every_seconds="12h", keep_weekly="4")
    expect(row(schedules, "copy")).to_contain_text("12h at 02:30 Europe/Berlin7 daily, 4 weekly")
    assert cluster.weft("backup", "schedule", "list")[0]["schedule"]["max_bytes_per_second"] == 50 << 20
    screenshot(page, "schedules")
    submit(schedules, "Remove")
    closed(page)
    assert cluster.weft("backup", "schedule", "list") == []


def test_a_replication_is_created_drilled_promoted_demoted_and_ended(cluster, second_cluster, page):
    north = second_cluster
    north.form(secure=False)
    cluster.form(settings={"peer": [{"name": "north", "cluster": ["127.0.2.1:7420"]}]})
    for name in ("db", "db-log"):
        north.weft("volume", "create", name, "--size", "8MiB")
    sign_in(page, cluster.token, "replications")
    submit(page, "Replicate volumes", "Create", peer="north", volumes="db, nothing")
    expect(page.locator("dialog .problem")).to_contain_text("nothing")
    confirm(page, "Create", volumes="db, db-log", every="1d")
    group = row(page, "db-log")
    expect(group).to_contain_text("idle")
    visit(page, "volumes/db")
    expect(card(page, "Storage")).to_contain_text("a replica that only the other site changes")
    expect(card(page, "Snapshots").get_by_role("button")).to_have_text(["Clone"])
    offered = set(page.locator("main button").all_inner_texts())
    assert not offered & {"Grow", "Delete", "Revert", "Attach", "Take snapshot"}, offered
    visit(page, "replications")
    screenshot(page, "replications")
    submit(group, "Change", "Save", max_bytes_per_second="50MiB")
    closed(page)
    submit(group, "Pause")
    expect(group).to_contain_text("paused")
    submit(group, "Resume")
    closed(page)
    submit(group, "Copy now")
    closed(page)
    submit(group, "Drill")
    closed(page)
    assert cluster.weft("volume", "show", "db-log-drill")["info"]["clone_of"].startswith("db-log@point-")
    assert cluster.weft("replication", "status", "db")["max_bytes_per_second"] == 50 << 20

    submit(group, "Promote")
    expect(page.locator("dialog .problem")).to_contain_text("the other site is not demoted")
    north.weft("replication", "demote", "db")
    confirm(page, "Promote")
    expect(group).to_contain_text("primary")
    submit(group, "Demote")
    expect(group).to_contain_text("demoted")
    submit(group, "Force", "Promote", confirmation="db")
    expect(group).to_contain_text("primary")
    visit(page, "volumes/db")
    page.get_by_role("button", name="Delete").first.click()
    expect(page.locator("dialog")).to_contain_text("The other site keeps its replica")
    cancel(page)
    visit(page, "replications")
    submit(group, "End", confirmation="db")
    expect(page.get_by_text("No volume is replicated")).to_be_visible()

    north.weft("volume", "create", "web", "--size", "8MiB", "--label", "app=web")
    submit(page, "Replicate volumes", "Create", peer="north", selector="app = web")
    refused(page, "needs a name")
    confirm(page, "Create", name="site")
    expect(row(page, "site")).to_contain_text("by app=web, web")


def test_a_role_sees_only_the_pages_and_actions_that_it_may_use(cluster, page):
    cluster.form(api=repository(cluster))
    cluster.weft("pool", "set", "default", "--trash", "1d")
    for name in ("db", "old"):
        cluster.weft("volume", "create", name, "--size", "8MiB")
    cluster.weft("volume", "delete", "old")
    cluster.weft("volume", "attach", "db", "--host", "nqn.2014-08.org.example:host")
    cluster.weft("snapshot", "create", "db", "s")
    cluster.weft("snapshot", "schedule", "set", "db", "--every", "1d", "--keep", "1")
    cluster.weft("backup", "schedule", "set", "db", "-r", "nas", "--every", "1d", "--keep", "1")
    # The title of each page, and the buttons of a volume operator.
    places = {
        "volumes": ("Volumes", {"Create volume"}),
        "volumes/db": (
            "db",
            {"Grow", "Delete", "Change limits", "Attach", "Detach", "Take snapshot", "Clone", "Revert"}
            | {"Schedule snapshots", "Change", "Remove", "Change labels"}
            | {"Rename", "Change storage", "Connect lines"},
        ),
        "shares": ("Shares", set()),
        "pools": ("Pools", set()),
        "pools/default": ("Pool default", set()),
        "schedules": ("Schedules", {"Change", "Remove"}),
        "trash": ("Trash", {"Restore", "Purge"}),
        "nodes/n1": ("Node n1", set()),
        "drives/n1-drive0": ("Drive n1-drive0", set()),
    }
    common = ["Overview", "Volumes", "Shares", "Pools", "Schedules", "Replication", "Trash"]
    denied = []
    page.on("response", lambda response: response.status == 403 and denied.append(response.url))
    for role, options, pages in (
        ("read-only", [], [*common, "Events", "Notifications"]),
        ("volume-operator", ["--pool", "default"], common),
    ):
        sign_in(page, cluster.credential(role, "--role", role, *options))
        expect(card(page, "Capacity")).to_be_visible()
        expect(page.locator("nav a")).to_have_text(pages)
        for place, (title, allowed) in places.items():
            page.goto(f"https://127.0.1.1:8420/#/{place}")
            expect(page.get_by_role("heading", level=1)).to_contain_text(title)
            buttons = set(page.locator("main button").all_inner_texts())
            assert buttons == (set() if role == "read-only" else allowed), (role, place)
            assert card(page, "Backup schedules").get_by_role("button").count() == 0
        page.goto("https://127.0.1.1:8420/#/backups")
        expect(page.locator("main")).to_contain_text(f"The role {role} cannot see this page.")
        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert denied == []
