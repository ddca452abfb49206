"""The console's actions on servers, credentials and placement, and its page while a server dies or hangs."""

import os
import signal

from conftest import run, wait_until
from console_page import acknowledge, cancel, card, closed, confirm, follow, refused, row, sign_in, submit, visit
from playwright.sync_api import expect

pytest_plugins = ["console_page"]


def test_health_is_unknown_while_the_agent_hangs_or_is_dead(cluster, page):
    cluster.form()
    with page.expect_response("**/nodes?*"):
        sign_in(page, cluster.token)
    verdict = page.locator(".verdict")

    def expect_unknown():
        expect(verdict).to_contain_text("Health unknown", timeout=15_000)
        expect(verdict).to_contain_text("The last status is from")
        expect(verdict).not_to_contain_text("nodes up")
        expect(verdict.get_by_role("link")).to_have_text(["n2", "n3"])
        assert verdict.get_by_role("link").first.get_attribute("href").startswith("https://127.0.1.2:8420/")
        assert page.title() == "prod · unknown · Weft"

    expect(verdict).to_contain_text("Healthy")
    page.get_by_role("button", name="Add node").click()
    cluster.kill(1)
    expect_unknown()
    # The agent has forgotten its sessions.
    cluster.launch(1)
    expect(page.locator(".sign-in")).to_contain_text("its session has ended")
    closed(page)

    with page.expect_response("**/nodes?*"):
        sign_in(page, cluster.token)
    expect(verdict).to_contain_text("3 of 3 nodes up")
    cluster.agents[1].send_signal(signal.SIGSTOP)
    expect_unknown()
    cluster.agents[1].send_signal(signal.SIGCONT)
    # An agent that the others have declared dead meanwhile starts again.
    expect(verdict.filter(has_text="nodes up").or_(page.locator(".sign-in"))).to_be_visible()


def test_an_agent_that_hangs_without_a_leader_is_noticed(cluster, page):
    cluster.form()
    sign_in(page, cluster.token)
    verdict = page.locator(".verdict")
    expect(verdict).to_contain_text("Healthy")
    cluster.kill(2)
    cluster.kill(3)
    expect(page).to_have_title("prod · error · Weft")
    cluster.agents[1].send_signal(signal.SIGSTOP)
    expect(verdict).to_contain_text("Health unknown", timeout=15_000)


def test_a_server_is_maintained_and_replaced(cluster, page):
    cluster.form()
    cluster.weft("volume", "create", "db", "--size", "8MiB")
    sign_in(page, cluster.token, "nodes/n3")
    wait_until(
        lambda: run(cluster.program, "node", "ok-to-stop", "n3", env=cluster.environment, check=False).returncode == 0
    )
    page.get_by_role("button", name="Start maintenance").click()
    expect(page.locator("dialog .badge")).to_have_text("may stop")
    confirm(page, "Start maintenance", **{"for": "an hour"})
    refused(page, "is not a duration")
    confirm(page, "Start maintenance", **{"for": "1h"})
    expect(page.get_by_role("heading", level=1)).to_have_text("Node n3 maintenance")
    visit(page, "nodes/n2")
    submit(page, "Start maintenance")
    expect(page.locator("dialog .badge")).to_have_text("may not stop")
    refused(page, "beside the maintenance of n3")
    cancel(page)
    cluster.kill(3)
    visit(page, "volumes/db")
    expect(page.get_by_role("heading", level=1)).to_have_text("db critical")
    expect(card(page, "Protection").locator("dd").first).to_have_text("nothing")
    visit(page, "nodes/n2")
    submit(page, "Start maintenance")
    expect(page.locator("dialog .badge")).to_have_text("may not stop")
    refused(page, "node n2 may not stop now")
    assert cluster.weft("node", "show", "n2")["info"]["maintenance_until"] is None
    cancel(page)

    visit(page, "nodes/n3")
    submit(page, "End maintenance")
    closed(page)
    cluster.start(4)
    follow(page, "Overview")
    submit(page, "Add node", "Add", agent="nowhere")
    refused(page, "nowhere")
    confirm(page, "Add", agent="127.0.1.4:7420")
    follow(page, "n4 up")
    visit(page, "nodes/n3")
    submit(page, "Mark out")
    closed(page)
    run(cluster.program, "rebuild", "watch", env=cluster.environment, timeout=200)
    submit(page, "Remove", confirmation="n3")
    expect(page.locator(".node")).to_have_count(3)


def test_a_drive_is_added_drained_and_removed(cluster, page):
    cluster.form(settings={"drive_directories": [str(cluster.directory)]})
    sign_in(page, cluster.token, "nodes/n1")
    drive = cluster.directory / "n1/spare"
    submit(page, "Add drive", "Add", path=str(drive))
    refused(page, str(drive))
    drive.write_bytes(os.urandom(1 << 20))
    os.truncate(drive, 1 << 30)
    drive.chmod(0o666)
    confirm(page, "Add")
    refused(page, "is not empty")
    page.get_by_label("Overwrite").check()
    confirm(page, "Add")
    card(page, "Drives").get_by_role("link", name="n1-spare").click()
    submit(page, "Drain")
    expect(page.get_by_role("heading", level=1)).to_contain_text("drained")
    submit(page, "Remove", confirmation="spare")
    refused(page, "That is not the name n1-spare.")
    confirm(page, "Remove", confirmation="n1-spare")
    expect(page.locator(".drive")).to_have_count(3)


def test_credentials_and_join_tokens_are_created_used_and_revoked(cluster, page):
    cluster.form()
    cluster.weft("volume", "create", "db", "--size", "8MiB")
    sign_in(page, cluster.token, "credentials")
    page.get_by_role("button", name="Create credential").click()
    page.locator("[name=role]").select_option("replication")
    confirm(page, "Create", name="south")
    refused(page, "needs")
    confirm(page, "Create", volumes="db")
    token = page.locator("dialog pre").inner_text()
    with page.expect_download() as saved:
        follow(page, "Save its file")
    assert cluster.weft("--credential", saved.value.path(), "credential", "token")["token"] == token
    acknowledge(page, "is created")
    submit(row(page, "south"), "Change", "Save", selector="a=<b>")
    refused(page, "<b>")
    confirm(page, "Save", selector="app=db")
    expect(row(page, "south")).to_contain_text("db, app=db")
    submit(row(page, "administrator"), "Revoke", confirmation="admin")
    refused(page, "administrator")
    cancel(page)

    submit(page, "Create token", "Create")
    acknowledge(page, "The join token is created")
    submit(card(page, "Join tokens").locator("tbody tr").filter(has_text="–"), "Revoke")
    closed(page)
    assert all(one["used_by"] for one in cluster.weft("token", "list"))

    page.get_by_role("button", name="Sign out").click()
    sign_in(page, token)
    expect(page.locator("#caller")).to_contain_text("south · replication")
    page.get_by_role("button", name="Sign out").click()
    sign_in(page, cluster.token, "credentials")
    submit(row(page, "south"), "Revoke", confirmation="south")
    expect(row(page, "south")).to_have_count(0)


def test_a_volume_is_renamed_moved_recoded_scrubbed_and_held(cluster, page):
    cluster.form(nodes=4)
    cluster.weft("pool", "create", "other", "--ec", "2+2")
    data = cluster.directory / "data"
    data.write_bytes(os.urandom(1 << 20))
    cluster.weft("volume", "import", data, "old")
    cluster.weft("snapshot", "create", "old", "s")
    cluster.weft("volume", "clone", "old@s", "copy")
    sign_in(page, cluster.token, "volumes/old")
    submit(page, "Rename", name="copy")
    refused(page, "copy")
    confirm(page, "Rename", name="db")
    expect(page.get_by_role("heading", level=1)).to_contain_text("db")

    def info():
        return cluster.weft("volume", "show", "db")["info"]

    page.get_by_role("button", name="Change storage").click()
    page.locator("[name=compression]").select_option("zstd")
    confirm(page, "Save")
    expect(card(page, "Storage")).to_contain_text("compressed with zstd")
    node = next(name for name in ("n2", "n3") if name != info()["owner"])
    page.get_by_role("button", name="Move owner").click()
    page.locator("[name=node]").select_option(node)
    confirm(page, "Move")
    submit(page, "Unpin")
    closed(page)
    assert (info()["owner"], info()["pinned_to"]) == (node, None)

    def finish():
        expect(page.locator("dialog [role=status] .badge")).to_have_text("done")
        page.get_by_role("button", name="Close").click()
        closed(page)

    submit(page, "Change code", "Change", ec="9+2")
    refused(page, "9+2")
    confirm(page, "Change", ec="3+1")
    finish()
    assert info()["ec"] == "3+1"
    submit(page, "Move to pool", "Move")
    finish()
    assert (info()["pool"], info()["ec"]) == ("other", "2+2")
    submit(page, "Scrub")
    finish()
    submit(page, "Hold", name="audit")
    expect(row(card(page, "Snapshots"), "audit")).to_be_visible()
    submit(page, "Release")
    expect(row(card(page, "Snapshots"), "audit")).to_have_count(0)
    page.get_by_role("button", name="Grow").click()
    cluster.weft("volume", "rename", "db", "former")
    cluster.weft("volume", "create", "db", "--size", "1MiB")
    confirm(page, "Grow", size="8MiB")
    refused(page, "Another volume is now called db")
    cancel(page)
    visit(page, "volumes/copy")
    submit(page, "Flatten")
    finish()
    cluster.weft("volume", "export", "copy", cluster.directory / "copy")
    assert (cluster.directory / "copy").read_bytes() == data.read_bytes()


def test_a_fast_pool_the_settings_and_the_doctor(cluster, page):
    cluster.form(settings={"drive_directories": [str(cluster.directory)]})
    for number in (1, 2, 3):
        drive = cluster.directory / f"n{number}/fast"
        run("truncate", "--size=1G", drive)
        drive.chmod(0o666)
        cluster.weft("drive", "add", "--path", drive, "--agent", f"127.0.1.{number}:7420", "--class", "scm")
    sign_in(page, cluster.token, "pools")
    submit(page, "Create pool", "Create", name="fast", ec="2+1", classes="optane")
    refused(page, "optane")
    confirm(page, "Create", classes="scm")
    expect(page.get_by_role("heading", level=1)).to_have_text("Pool fast")
    visit(page, "pools/default")
    submit(page, "Change", "Save", classes="tlc", fast_pool="none")
    refused(page, "none")
    confirm(page, "Save", fast_pool="fast")
    expect(card(page, "Settings").get_by_role("link", name="fast")).to_be_visible()
    submit(page, "Change", "Save", fast_pool="")
    closed(page)
    assert cluster.weft("pool", "show", "default")["info"]["fast_pool"] is None

    follow(page, "Cluster")
    submit(page, "Change", "Save", scrub_period_seconds="weekly")
    refused(page, "is not a duration")
    confirm(page, "Save", scrub_period_seconds="3d", rebuild_max_mib_per_second="500MiB/s")
    expect(card(page, "Settings")).to_contain_text("500 MiB/s")
    assert cluster.weft("cluster", "show")["scrub_period_seconds"] == 3 * 86400
    submit(page, "Run doctor", "Run")
    acknowledge(page, "checks are fine")


def test_a_receiver_is_added_tested_and_removed_and_a_finding_muted(cluster, page):
    cluster.form()
    sign_in(page, cluster.token, "notifications")
    submit(page, "Add webhook", "Add", name="chat", url="no address")
    refused(page, "URL")
    confirm(page, "Add", url="http://127.0.0.1:1/hook")
    submit(row(page, "chat"), "Test", "Send")
    acknowledge(page, "failed")
    submit(page, "Mute a finding", "Mute", code="no_such_code", **{"for": "1d"})
    refused(page, "no_such_code")
    confirm(page, "Mute", code="node_down")
    submit(row(page, "node_down"), "Unmute")
    expect(page.get_by_text("No finding is muted.")).to_be_visible()
    submit(row(page, "chat"), "Remove")
    expect(page.get_by_text("No receiver is told of trouble.")).to_be_visible()
