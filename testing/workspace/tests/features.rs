//! The features of each build. The demo, narrow tests and `cargo test --workspace` share one build only while they give
//! each dependency the same features, and a release must lack those that change behaviour for tests.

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

/// Returns the features that `selection` gives the package `name`.
fn features(selection: &str, name: &str) -> Vec<String> {
    let packages = packages(selection);
    let line = packages
        .iter()
        .find(|line| line.starts_with(&format!("{name} v")));
    let (_, features) = line
        .and_then(|line| line.rsplit_once(':'))
        .expect("the package is listed");
    features.split(',').map(str::to_owned).collect()
}

#[test]
fn the_test_build_has_no_planted_bugs() {
    let features = features("--workspace --edges normal,build,dev", "weft-proto");
    assert!(features.contains(&"grpc".to_owned()));
    assert!(!features.contains(&"deliberate-bugs".to_owned()));
}

/// `weft-volume` does have `testing` in a release: `weft bench` uses its models of drives, and `weft-chaos` its checker.
#[test]
fn the_package_has_no_hooks_for_tests() {
    for (name, feature) in [
        ("tokio", "test-util"),
        ("weft-block", "testing"),
        ("weft-metadata", "testing"),
        ("weft-node", "testing"),
        ("weft-proto", "deliberate-bugs"),
        ("weft-rdma", "testing"),
    ] {
        let features = features("--package weft-node --package weft-chaos --edges normal", name);
        assert!(!features.contains(&feature.to_owned()), "{name} has {feature}");
    }
}
