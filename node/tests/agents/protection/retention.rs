//! Backups and the trash, when a volume moves to another pool or is restored.

use std::collections::BTreeSet;

use super::*;

#[test]
fn a_move_is_judged_with_the_labels_that_the_same_command_sets() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    for scope in ["--pool default", "--selector tier=gold"] {
        run(
            &agents,
            &format!("backup schedule set {scope} -r nas --every 1d --keep 3"),
        );
    }
    run(&agents, "volume create gold --size 1MiB --label tier=gold");
    expect_refusal(
        &agents,
        "volume set gold --pool other --unlabel tier",
        4,
        "no more backups",
    );
    assert_eq!(info(&agents, "gold")["labels"]["tier"], "gold");
    run(&agents, "volume create plain --size 1MiB");
    let changed = run(&agents, "volume set plain --pool other --label tier=gold");
    assert_eq!(changed["warnings"], Value::Null);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_move_needs_consent_to_less_retention_and_deletes_no_backup() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    let nas = folder.path().join("nas").display().to_string();
    filled(&agents, "db", 2, "--label tier=gold");
    let backups = || {
        let listed = agents
            .weft_json(&["backup", "list", "-r", &nas])
            .unwrap_or_default();
        let listed = listed.as_array().into_iter().flatten();
        BTreeSet::from_iter(listed.map(|backup| backup["name"].to_string()))
    };
    run(&agents, "pool set default --trash 1h");
    run(
        &agents,
        "backup schedule set --pool default -r nas --every 5s --keep-within 365d",
    );
    wait_until(&agents, "there is a history", || backups().len() >= 3);
    expect_refusal(
        &agents,
        "volume set db --pool other",
        4,
        "no more backups in repository nas",
    );
    expect_refusal(&agents, "volume set db --pool other", 4, "trash");
    run(
        &agents,
        "backup schedule set --pool other -r nas --every 5s --keep 1",
    );
    expect_refusal(
        &agents,
        "volume set db --pool other",
        4,
        "--allow-less-protection",
    );

    let history = backups();
    run(
        &agents,
        "volume set db --pool other --allow-less-protection --wait",
    );
    let at_move = backups();
    let seen = std::cell::RefCell::new(BTreeSet::new());
    wait_until(&agents, "the new pool's schedule has deleted a backup", || {
        let present = backups();
        let mut seen = seen.borrow_mut();
        seen.extend(present.difference(&at_move).cloned());
        !present.is_empty() && !seen.is_subset(&present)
    });
    assert!(history.is_subset(&backups()), "{history:?}, {:?}", backups());

    for (name, options, labels) in [
        ("same", "", json!({"tier": "gold"})),
        ("trial", "--no-labels", json!({})),
    ] {
        let line = format!("backup restore db {name} -r {nas} {options}");
        let restore = Vec::from_iter(line.split_whitespace());
        // The schedule's prune locks the repository at times.
        wait_until(&agents, "db is restored", || agents.weft_ok(&restore).is_ok());
        assert_eq!(info(&agents, name)["labels"], labels);
    }
}
