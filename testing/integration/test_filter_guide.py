"""The guide to filters, followed from an empty directory."""

import os
import re
from pathlib import Path

import conftest
from conftest import TOP, Cluster, run, wait_until

GUIDE = (TOP / "docs/operating/filters.md").read_text().split("## Writing a filter")[1].split("\n## ")[0]


def test_the_guide_leads_to_a_volume_that_its_filter_protects(tmp_path, cluster, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    (tmp_path / "weft").symlink_to(TOP)
    for name, text in re.findall(r"`([\w/.]+)`:\n\n```\w+\n(.*?)```", GUIDE, re.S):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    build, use = re.findall(r"```sh\n(.*?)```", GUIDE, re.S)
    # Unoptimised, since the test only needs it to work.
    options = {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "0", "CARGO_NET_OFFLINE": "true"}
    options["CARGO_TARGET_DIR"] = str(TOP / "build/filter-guide")
    run("bash", "-ec", build, cwd=project, env=os.environ | options)

    monkeypatch.setattr(conftest, "PROGRAM", TOP / "build/filter-guide/release/my-weft")
    cluster.program = Cluster(cluster.directory).program
    cluster.form(secure=False)
    wait_until(lambda: [len(found["nodes"]) for found in cluster.weft("filter", "list")] == [3, 3])
    image = cluster.directory / "disk.raw"
    image.write_bytes(os.urandom(1 << 20))
    script = f'weft() {{ {cluster.program} "$@"; }}\n{use}'
    assert "refused" in run("bash", "-ec", script, env=os.environ | cluster.environment).stdout

    def imported(name, guard):
        command = [cluster.program, "volume", "import", image, name, "--filter", guard]
        return run(*command, check=False, env=cluster.environment)

    assert "a filter of the volume refuses" in imported("a", "guard:blocks=1").stderr
    assert imported("b", "guard:blocks=0").returncode == 0


def test_the_examples_pass_their_own_tests():
    for manifest in Path(TOP / "examples/filters").glob("*/Cargo.toml"):
        environment = os.environ | {"CARGO_TARGET_DIR": str(TOP / "build/filter-guide")}
        assert " 0 failed" in run("cargo", "test", "--offline", "--manifest-path", manifest, env=environment).stdout
