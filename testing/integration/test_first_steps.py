"""Follows docs/first-steps.md in one shell, and compares each command's output with the page."""

import os
import re
import signal
import subprocess

import requests
from conftest import PROGRAM, TOP, matches, wait_until

# A reader repeats these commands until the cluster has caught up.
REPEATED = ("weft status", "weft health", "weft volume list")


def steps(page):
    for block in re.findall(r"```console\n(.*?)```", page, re.S):
        for step in re.split(r"^\$ ", block, flags=re.M)[1:]:
            command, _, output = step.partition("\n")
            yield command, output


def test_the_first_steps_print_what_the_page_shows(tmp_path):
    page = (TOP / "docs/first-steps.md").read_text()
    environment = {"PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    shell = subprocess.Popen(["bash"], cwd=tmp_path, env=environment, text=True, start_new_session=True, **pipes)

    def printed_by(command):
        shell.stdin.write(f"{command}\necho END\n")
        shell.stdin.flush()
        lines = [line for line in iter(shell.stdout.readline, "END\n") if "Killed" not in line]
        print(command, *lines)
        return "".join(lines)

    try:
        for command, shown in steps(page):
            if command.startswith("weft agent"):
                console = re.search(r"<(https://.*?)>", page)[1]
                authority = tmp_path / "authority.pem"
                authority.write_text(printed_by("weft security authority"))
                assert "Weft" in requests.get(console, verify=authority, timeout=60).text
            if command.startswith(REPEATED):
                wait_until(lambda command=command, shown=shown: matches(shown, printed_by(command)), pause=1)
            else:
                assert matches(shown, printed_by(command)), command
        assert printed_by("jobs -r") == ""
    finally:
        os.killpg(shell.pid, signal.SIGKILL)
        shell.communicate()
