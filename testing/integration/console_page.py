"""The browser of the console's tests, and the steps that they share."""

import os
import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

HOSTILE = "nqn.<img/src=x/onerror=alert(1)>\"'</code><script>alert(2)</script>/../%2F?#&`id`" + "x" * 100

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


def submit(scope, opener, action=None, **fields):
    """Open a dialogue with a button of the page, or of a part of it, and submit that."""
    scope.get_by_role("button", name=opener, exact=True).first.click()
    confirm(getattr(scope, "page", scope), action or opener, **fields)


def confirm(page, action, **fields):
    for name, value in fields.items():
        page.locator(f"dialog [name={name}]").fill(value)
    page.locator("dialog").get_by_role("button", name=action, exact=True).click()


def closed(page):
    expect(page.locator("dialog")).to_have_count(0)


def acknowledge(page, text):
    expect(page.locator("dialog").filter(has_text=text)).to_be_visible()
    page.get_by_role("button", name="Close").click()
    closed(page)


def follow(scope, name):
    scope.get_by_role("link", name=name, exact=True).first.click()


def card(page, title):
    return page.get_by_role("region", name=title, exact=True)


def row(scope, text):
    return scope.locator("tbody tr").filter(has_text=text)


def sign_in(page, token, place=""):
    page.goto(f"https://127.0.1.1:8420/#/{place}")
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()


def repository(cluster):
    return f'[[api.repository]]\nname = "nas"\nlocation = "{cluster.directory}/backups"'


def refused(page, text):
    """Expect the open dialogue to show a problem, and to let the user try again."""
    expect(page.locator("dialog .problem")).to_contain_text(text)
    expect(page.locator("dialog button.primary")).to_be_enabled()


def cancel(page):
    page.locator("dialog").get_by_role("button", name="Cancel", exact=True).click()
    closed(page)


def visit(page, place):
    page.goto(f"https://127.0.1.1:8420/#/{place}")
