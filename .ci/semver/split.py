"""Splits a release's rustdoc JSON by the crate that defines each top-level module and type today.

    split.py BASELINE CURRENT OUT     writes OUT/RELEASED_CRATE/CURRENT_CRATE.json

cargo-semver-checks does not follow a re-export into another crate, and would report a moved item as removed.
"""

import gc
import json
import sys
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def moved_items(crate: Json) -> dict[str, list[str]]:
    """Maps NAME to [CRATE, MODULE...] for each `pub use CRATE::MODULE...::NAME` at the top of `crate`."""
    moved = {}
    for child in crate["index"][str(crate["root"])]["inner"]["module"]["items"]:
        item = crate["index"][str(child)]
        if item["visibility"] == "public" and (use := item["inner"].get("use")):
            target = crate["paths"].get(str(use["id"]))
            *parents, name = use["source"].split("::")
            if target and target["crate_id"] != 0 and parents[:1] == target["path"][:1] and name == use["name"]:
                moved[name] = parents
    return moved


def defined_name(crate: Json, child: int) -> str | None:
    """Returns the name of a top-level item, unless the item was another crate's already in the release."""
    item = crate["index"][str(child)]
    if use := item["inner"].get("use"):
        return str(use["name"]) if str(use["id"]) in crate["index"] else None
    return str(item["name"])


def wrap(crate: Json, child: int, module: str) -> int:
    """Adds a public module that contains only `child`, and returns the module's id."""
    root = crate["index"][str(crate["root"])]
    new_id = 1 + max(map(int, [*crate["index"], *crate["paths"]]))
    inner = {"module": {"is_crate": False, "items": [child], "is_stripped": False}}
    crate["index"][str(new_id)] = root | {"id": new_id, "name": module, "inner": inner}
    return new_id


def main(baseline: Path, current: Path, out: Path) -> None:
    for file in baseline.glob("weft_*.json"):
        crate = json.loads(file.read_text())
        moved = moved_items(json.loads((current / file.name).read_text()))
        root = crate["index"][str(crate["root"])]
        parts: dict[str, list[int]] = {}
        for child in root["inner"]["module"]["items"]:
            owner, *modules = moved.get(defined_name(crate, child) or "", [file.stem])
            outermost = child
            for module in reversed(modules):
                outermost = wrap(crate, outermost, module)
            parts.setdefault(owner, []).append(outermost)
        (out / file.stem).mkdir(parents=True)
        for owner, children in parts.items():
            root["name"] = owner
            root["inner"]["module"]["items"] = children
            (out / file.stem / f"{owner}.json").write_text(json.dumps(crate))


if __name__ == "__main__":
    gc.disable()  # Parsed JSON has millions of objects and no cycles.
    main(*map(Path, sys.argv[1:]))
