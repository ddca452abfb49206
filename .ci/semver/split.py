"""Splits a release's rustdoc JSON by the crate that defines each top-level module today.

    split.py BASELINE CURRENT OUT     writes OUT/RELEASED_CRATE/CURRENT_CRATE.json

cargo-semver-checks does not follow a re-export into another crate, and would report a moved module as removed.
"""

import gc
import json
import sys
from pathlib import Path
from typing import Any


def moved_modules(crate: dict[str, Any]) -> dict[str, str]:
    """Maps MODULE to CRATE for each `pub use CRATE::MODULE` at the top of `crate`."""
    moved = {}
    for child in crate["index"][str(crate["root"])]["inner"]["module"]["items"]:
        item = crate["index"][str(child)]
        if item["visibility"] == "public" and (use := item["inner"].get("use")):
            target = crate["paths"].get(str(use["id"]))
            if target and target["kind"] == "module" and target["path"][1:] == [use["name"]]:
                moved[use["name"]] = target["path"][0]
    return moved


def main(baseline: Path, current: Path, out: Path) -> None:
    for file in baseline.glob("weft_*.json"):
        crate = json.loads(file.read_text())
        moved = moved_modules(json.loads((current / file.name).read_text()))
        root = crate["index"][str(crate["root"])]
        parts: dict[str, list[int]] = {}
        for child in root["inner"]["module"]["items"]:
            owner = moved.get(crate["index"][str(child)]["name"], file.stem)
            parts.setdefault(owner, []).append(child)
        (out / file.stem).mkdir(parents=True)
        for owner, children in parts.items():
            root["name"] = owner
            root["inner"]["module"]["items"] = children
            (out / file.stem / f"{owner}.json").write_text(json.dumps(crate))


if __name__ == "__main__":
    gc.disable()  # Parsed JSON has millions of objects and no cycles.
    main(*map(Path, sys.argv[1:]))
