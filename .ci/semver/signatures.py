"""Fails if a released function, field, constant or alias is gone or has another type.

    signatures.py BASELINE CURRENT     two directories of rustdoc JSON

cargo-semver-checks compares few types. This compares them as they are written, so it also reports a parameter that
became generic. A type may move to another module or crate, or get a new name, if `pub use` keeps its released path.
"""

import gc
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]
TYPES = ("struct", "enum", "union", "trait", "type_alias")


def definition(crate: Json, item_id: int) -> str:
    """Returns the kind and the defining path of an item, which identify it across crates."""
    summary = crate["paths"].get(str(item_id))
    return f"{summary['kind']} {'::'.join(summary['path'])}" if summary else ""


def members(kind: str, inner: Any) -> list[int]:
    """Returns the IDs of the items directly inside an item."""
    if kind not in ("module", "struct", "enum", "variant", "union", "trait", "impl"):
        return []
    found = [member for key in ("items", "variants", "fields", "impls") for member in inner.get(key, [])]
    if isinstance(inner.get("kind"), dict):
        (shape,) = inner["kind"].values()
        found += shape["fields"] if isinstance(shape, dict) else shape
    return found


def is_promised(item: Json) -> bool:
    """Returns whether an item is public, visible, and not behind the feature `testing`."""
    attributes = str(item["attrs"])
    is_exempt = "doc(hidden)" in attributes or 'name: "feature", value: Some("testing")' in attributes
    return item["visibility"] in ("public", "default") and not is_exempt


class Api:
    """The public items of a workspace, by kind and importable path."""

    def __init__(self, directory: Path) -> None:
        crates = [json.loads(file.read_text()) for file in directory.glob("weft_*.json")]
        self.definitions = {
            key: (crate, item)
            for crate in crates
            for item in crate["index"].values()
            if item["crate_id"] == 0 and (key := definition(crate, item["id"]))
        }
        self.items: dict[tuple[str, str], tuple[Json, Json]] = {}
        for crate in crates:
            root = crate["index"][str(crate["root"])]
            self.add(crate, root, root["name"])

    def add(self, crate: Json, item: Json, path: str) -> None:
        (kind,) = item["inner"]
        self.items[kind, path] = (crate, item)
        for owner, child, name in self.children(crate, item):
            self.add(owner, child, f"{path}::{name}")

    def children(self, crate: Json, parent: Json) -> Iterator[tuple[Json, Json, str]]:
        ((kind, inner),) = parent["inner"].items()
        for member in members(kind, inner):
            # Without --document-private-items, rustdoc leaves private and hidden members out of the index.
            item = crate["index"].get(str(member))
            if item is None or not is_promised(item):
                continue
            if use := item["inner"].get("use"):
                if target := self.definitions.get(definition(crate, use["id"])):
                    yield from self.children(*target) if use["is_glob"] else [(*target, use["name"])]
            elif impl := item["inner"].get("impl"):
                if impl["trait"] is None:
                    yield from self.children(crate, item)
            else:
                yield crate, item, item["name"]

    def signatures(self, released: "Api") -> dict[str, str]:
        """Returns the signature of each item, in which Weft's types have their paths in `released`."""
        names = {
            definition(crate, item["id"]): path
            for (kind, path), (crate, item) in sorted(self.items.items())
            if kind in TYPES and (kind, path) in released.items
        }
        return {
            f"{kind} {path}": json.dumps(portable(signature(kind, item["inner"][kind]), crate, names))
            for (kind, path), (crate, item) in self.items.items()
        }


def signature(kind: str, inner: Any) -> Any:
    """Returns the types in an item's declaration, without values and names of parameters."""
    if kind == "function":
        return {
            "async": inner["header"]["is_async"],
            "generics": inner["generics"],
            "parameters": [parameter for _, parameter in inner["sig"]["inputs"]],
            "returns": inner["sig"]["output"],
        }
    if kind in ("constant", "assoc_const", "static", "type_alias"):
        return inner["type"]
    return inner if kind == "struct_field" else None


def portable(value: Any, crate: Json, names: dict[str, str]) -> Any:
    """Replaces rustdoc's IDs, which differ between builds, with names, and drops what is empty."""
    if isinstance(value, list):
        return [portable(element, crate, names) for element in value]
    if not isinstance(value, dict):
        return value
    if "id" in value:
        key = definition(crate, value["id"]) or value["path"]
        value = {"path": names.get(key, key), "args": value["args"]}
    return {field: result for field, element in value.items() if (result := portable(element, crate, names))}


def main(baseline: Path, current: Path) -> int:
    released = Api(baseline)
    before = released.signatures(released)
    after = Api(current).signatures(released)
    changed = sorted(item for item in before if before[item] != after.get(item))
    for item in changed:
        print(f"{item}\n  was {before[item]}\n  is  {after[item]}" if item in after else f"{item} is gone")
    print(f"{len(before)} released items, {len(changed)} changed")
    return 1 if changed or not before else 0


if __name__ == "__main__":
    gc.disable()  # Parsed JSON has millions of objects and no cycles.
    sys.exit(main(*map(Path, sys.argv[1:])))
