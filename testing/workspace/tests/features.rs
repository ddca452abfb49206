//! The demo, narrow tests and `cargo test --workspace` share one build only while they give each dependency the same
//! features.

use std::collections::BTreeSet;
use std::process::Command;

/// Returns a line with name, version and features for each package that Cargo would compile for `selection`.
fn packages(selection: &str) -> BTreeSet<String> {
    let tree = Command::new(env!("CARGO"))
        .args("tree --offline --locked --prefix none --format {p}:{f}".split(' '))
        .args(selection.split(' '))
        .output()
        .expect("Cargo starts");
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let lines = String::from_utf8_lossy(&tree.stdout);
    let packages = lines.lines().filter(|line| !line.is_empty());
    packages
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

fn assert_part_of_the_test_build(selection: &str) {
    let selected = packages(selection);
    assert!(selected.iter().any(|line| line.starts_with("tokio v")));
    let test_build = packages("--workspace --edges normal,build,dev");
    let different = Vec::from_iter(selected.difference(&test_build));
    assert!(
        different.is_empty(),
        "`{selection}` compiles these packages with fewer features than the tests do; add the missing features to \
         the feature `testing` in node/Cargo.toml: {different:#?}"
    );
}

#[test]
fn the_demo_shares_the_test_build() {
    assert_part_of_the_test_build("--package weft-node --features testing --edges normal,build");
}

#[test]
fn a_selection_with_this_package_shares_the_test_build() {
    assert_part_of_the_test_build("--package weft-workspace --edges normal,build");
}
