//! The layers of `cluster/state`: the rules import the stored records and the commands, and those import no rule.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Most top-level modules that may import each other in a circle. The records, the state and the model form one.
const CIRCLE_MAX: usize = 10;

fn sources(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let entries = entries.filter(|path| path.file_stem().unwrap() != "tests");
    entries
        .flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] })
        .collect()
}

#[test]
fn the_modules_of_the_state_machine_form_no_large_circle() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cluster/state/src");
    let mut reached: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in sources(&root) {
        let name = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let module = name.split(['/', '.']).next().unwrap();
        let text = fs::read_to_string(&file).unwrap();
        let product = text
            .split("#[cfg(test)]")
            .filter(|part| !part.starts_with("\nmod tests {"));
        let code = product
            .flat_map(str::lines)
            .filter(|line| !line.trim_start().starts_with("//"));
        let imports = reached.entry(module.to_owned()).or_default();
        for line in code {
            let prefix = match module {
                "lib" => "pub use ",
                _ if !name.contains('/') && line.starts_with("use super::") => "super::",
                _ => "crate::",
            };
            for path in line.split(prefix).skip(1) {
                let head = path.split([':', ';']).next().unwrap();
                let is_module = root.join(head).with_extension("rs").exists();
                imports.insert(if is_module { head } else { "lib" }.to_owned());
            }
        }
    }
    let modules = Vec::from_iter(reached.keys().cloned());
    for through in &modules {
        let further = reached[through].clone();
        let importers = reached.values_mut().filter(|imports| imports.contains(through));
        importers.for_each(|imports| imports.extend(further.clone()));
    }
    assert!(reached["apply"].contains("map"), "{reached:?}");
    for (module, imports) in &reached {
        let circle = Vec::from_iter(imports.iter().filter(|other| reached[*other].contains(module)));
        assert!(circle.len() <= CIRCLE_MAX, "{circle:?}");
    }
}
