"""De-duplication of real system images. The figures of docs/performance.md are printed, and never fail a test."""

import hashlib
import os
import re
import time
from pathlib import Path

import pytest
from conftest import TOP, run, wait_until

BLOCK = 4096
MIB = 1 << 20


def form(cluster, **engine):
    for number in (1, 2, 3):
        cluster.start(number, size="8G", settings={"engine": engine})
    cluster.form(secure=False)


def pool(cluster):
    return cluster.weft("status")["pools"][0]


def allocated(cluster):
    now = pool(cluster)
    return now["raw_bytes"] - now["free_bytes"]


def share(cluster):
    """Runs a pass, and returns the seconds until all volumes have entered its matches."""
    started = time.monotonic()
    cluster.weft("pool", "set", "default", "--dedup", "on")
    cluster.weft("dedup", "status", "--wait")
    return time.monotonic() - started


def test_ten_imports_take_the_space_of_one(cluster):
    image = cluster.directory / "debian.raw"
    run("mkfs.ext4", "-q", "-b", BLOCK, "-d", TOP / "build/debian", image, "1G")
    with open(image, "rb") as file:
        blocks = [hashlib.sha256(block).digest() for block in iter(lambda: file.read(BLOCK), b"") if any(block)]
    exact = (10 * len(blocks) - len(set(blocks))) * BLOCK
    form(cluster)
    digest = cluster.weft("volume", "import", image, "v0")["sha256"]
    wait_until(lambda: pool(cluster)["stored_bytes"] >= len(blocks) * BLOCK)
    one, one_allocated = pool(cluster)["stored_bytes"], allocated(cluster)
    for number in range(1, 10):
        cluster.weft("volume", "import", image, f"v{number}")
    estimate = cluster.weft("dedup", "estimate", "default")["saving_bytes"]
    seconds = share(cluster)
    wait_until(lambda: pool(cluster)["stored_bytes"] <= 1.2 * one)
    saved = cluster.weft("dedup", "status")[0]["saved_bytes"]
    print(f"one image {one / MIB:.0f} MiB; ten ÷ one {pool(cluster)['stored_bytes'] / one:.2f}, after {seconds:.0f} s")
    print(f"÷ the exact count: estimate {estimate / exact:.3f}, saved {saved / exact:.3f}")
    assert abs(estimate / exact - 1) < 0.1 and abs(saved / exact - 1) < 0.1
    assert cluster.weft("volume", "export", "v9", cluster.directory / "out.raw")["sha256"] == digest
    # Compaction returns the bands in the background.
    time.sleep(30)
    print(f"allocated on the drives, ten ÷ one: {allocated(cluster) / one_allocated:.2f}")

    for number in range(10):
        cluster.weft("volume", "delete", f"v{number}")
    wait_until(lambda: allocated(cluster) == 0)


@pytest.mark.parametrize("mib", [128, 1280])
def test_a_pass_of_any_size_sorts_in_the_least_memory(cluster, mib):
    form(cluster, dedup_memory_mib=4, base_cache_mib=0, node_cache_mib=32)
    image = cluster.directory / "random.raw"
    with open(image, "wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(mib))
    for name in ("a", "b"):
        cluster.weft("volume", "import", image, name)
    processes = [Path(f"/proc/{agent.pid}") for agent in cluster.agents.values()]
    for process in processes:
        # Resets the peak.
        (process / "clear_refs").write_text("5")
    seconds = share(cluster)
    peak = max(int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1]) for process in processes)
    print(f"2 × {mib} MiB: {seconds:.1f} s, largest agent {peak >> 10} MiB")
    status = cluster.weft("dedup", "status")[0]
    assert status["shared_bytes"] == 2 * mib * MIB, status


@pytest.mark.parametrize("cache_mib", [0, 512])
def test_shared_and_other_blocks_can_be_measured(cluster, cache_mib):
    form(cluster, base_cache_mib=cache_mib)
    image = cluster.directory / "random.raw"
    for names in (["other"], ["a", "b"]):
        image.write_bytes(os.urandom(256 * MIB))
        for name in names:
            cluster.weft("volume", "import", image, name)

    def rates():
        rows = {name: cluster.weft("bench", "volume", name, "--quick")["rows"] for name in ("a", "b", "other")}
        return {(name, row["workload"]): row["iops"] for name in rows for row in rows[name]}

    before = rates()
    share(cluster)
    assert cluster.weft("volume", "show", "a")["info"]["shared_bytes"] == 256 * MIB
    for (name, workload), iops in rates().items():
        print(f"cache {cache_mib} MiB, {name}, {workload}: {iops / before[name, workload]:.2f}")
