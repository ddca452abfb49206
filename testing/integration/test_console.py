"""The web console in headless Chromium."""

import os
import shutil
import subprocess
import threading
from pathlib import Path

import pytest
from conftest import wait_until
from playwright.sync_api import expect, sync_playwright

HOSTILE = "nqn.<img/src=x/onerror=alert(1)>\"'</code><script>alert(2)</script>/../%2F?#&" + "x" * 100

expect.set_options(timeout=120_000)


@pytest.fixture
def page():
    """Fail the test for any script error, dialogue of a script, breach of the page's policy or outside request."""
    faults = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(ignore_https_errors=True, viewport={"width": 1280, "height": 800})
        page.set_default_timeout(120_000)
        page.on("pageerror", faults.append)
        page.on("dialog", faults.append)
        page.on("console", lambda line: "Failed to load resource" in line.text or faults.append(line.text))
        page.on("request", lambda request: "://127.0.1.1:8420/" in request.url or faults.append(request.url))
        yield page
        browser.close()
    assert faults == []


def screenshot(page, name):
    if directory := os.environ.get("WEFT_SCREENSHOTS"):
        page.screenshot(path=Path(directory) / f"{name}.png", full_page=True)


def submit(page, opener, action=None, **fields):
    page.get_by_role("button", name=opener, exact=True).first.click()
    for name, value in fields.items():
        page.locator(f"dialog [name={name}]").fill(value)
    page.locator("dialog").get_by_role("button", name=action or opener, exact=True).click()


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
    submit(page, "Grow", size="2GiB")
    submit(page, "Attach", host=f" {HOSTILE} ")
    expect(page.locator("dialog pre")).to_contain_text("nvme connect -t tcp -a 127.0.1.")
    page.get_by_role("button", name="Close").click()
    info = cluster.weft("volume", "show", "db")["info"]
    assert (info["size_bytes"], info["snapshots"], info["allowed_hosts"]) == (2 << 30, 1, [HOSTILE])
    assert cluster.weft("volume", "show", "copy")["info"]["clone_of"] == "db@monday"
    expect(page.get_by_role("cell", name=HOSTILE, exact=True)).to_be_visible()
    screenshot(page, "volume")
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    submit(page, "Detach")
    expect(page.get_by_text("No host may use this volume.")).to_be_visible()

    page.get_by_role("link", name="Events").click()
    expect(page.locator("main")).to_contain_text(HOSTILE)
    page.goto("https://127.0.1.1:8420/#/volumes/<img src=x onerror=alert(3)>")
    expect(page.locator("main")).to_contain_text("<img src=x onerror=alert(3)> not found")
    assert page.locator("main img, main script").count() == 0

    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Token").fill(cluster.credential("viewer", "--role", "read-only"))
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Volumes").click()
    page.get_by_label("Filter by name").fill("COP")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.locator("main").get_by_role("button")).to_have_count(0)
    cluster.weft("credential", "revoke", "viewer")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_the_overview_follows_load_a_drain_and_the_loss_of_nodes(cluster, page):
    for number in range(1, 7):
        cluster.start(number, rack=f"rack{(number + 2) // 3}", drives=2)
    cluster.form(nodes=6)
    data = cluster.directory / "data"
    data.write_bytes(os.urandom(1 << 20) * 256)
    for name in ("db", "logs"):
        cluster.weft("volume", "import", data, name)
    page.goto("https://127.0.1.1:8420/")
    page.get_by_label("Token").fill(cluster.token)
    page.keyboard.press("Enter")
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

    page.get_by_role("button", name="n6 up").click()
    page.get_by_role("button", name="Drain", exact=True).click()
    expect(page.get_by_role("button", name="n6 draining")).to_be_visible()
    assert cluster.weft("node", "show", "n6")["info"]["draining"]
    for number in (2, 3, 4, 6):
        cluster.kill(number)
    expect(page.get_by_role("heading", level=1)).to_have_text("Needs action now")
    expect(page.locator("#outage")).to_contain_text("no leader")
    screenshot(page, "no-leader")
    cluster.kill(1)
    expect(page.locator("#outage")).to_contain_text("This agent does not reply")
