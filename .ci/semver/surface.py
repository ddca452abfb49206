"""Fails if the visible public items of the crates differ from the checked-in lists.

    surface.py DOCS LISTS [--bless]     a directory of rustdoc JSON, and one with CRATE.txt; --bless rewrites the lists

A release promises every visible item for good, so each new item has to be a decision.
"""

import gc
import sys
from pathlib import Path

from signatures import Api

TEST_SUPPORT = ("weft_chaos", "weft_sim")

ADVICE = """\
The public items differ from {lists}. A release promises every visible item for good.
  + Make a new item `pub(crate)`, or `#[doc(hidden)]` if only Weft's crates need it.
  - Keep a released item, as an alias if it has a new name.
If the change is meant for other programs, run `WEFT_BLESS=1 .ci/check rustdoc` and commit the lists."""


def visible_items(docs: Path) -> dict[str, list[str]]:
    """Returns the lines of each crate's list, such as `weft_client::Client::map function`."""
    crates: dict[str, list[str]] = {}
    for kind, path in Api(docs).items:
        crate = path.split("::")[0]
        if crate not in TEST_SUPPORT:
            crates.setdefault(crate, []).append(f"{path} {kind}")
    return {crate: sorted(lines) for crate, lines in crates.items()}


def bless(crates: dict[str, list[str]], lists: Path) -> None:
    lists.mkdir(exist_ok=True)
    for file in lists.glob("*.txt"):
        file.unlink()
    for crate, lines in crates.items():
        (lists / f"{crate}.txt").write_text("".join(f"{line}\n" for line in lines))


def main(docs: Path, lists: Path, should_bless: bool) -> int:
    crates = visible_items(docs)
    if not crates:
        print(f"{docs} has no rustdoc JSON of Weft's crates")
        return 1
    if should_bless:
        bless(crates, lists)
    found = {line for lines in crates.values() for line in lines}
    listed = {line for file in lists.glob("*.txt") for line in file.read_text().splitlines()}
    for line in sorted(found ^ listed):
        print("+" if line in found else "-", line)
    if found != listed:
        print(ADVICE.format(lists=lists))
        return 1
    print(f"{len(found)} public items in {len(crates)} crates, as listed")
    return 0


if __name__ == "__main__":
    gc.disable()  # Parsed JSON has millions of objects and no cycles.
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:] == ["--bless"]))
