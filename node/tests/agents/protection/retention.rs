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
fn a_volume_operator_is_not_warned_of_backups_that_go_on() {
    let folder = folder();
    let agents = site(folder.path(), 3, true);
    let credential = folder.path().join("tenant.pem").display().to_string();
    run(
        &agents,
        &format!("credential create tenant --role volume-operator --pool default --out {credential}"),
    );
    for tier in ["silver", "gold"] {
        run(
            &agents,
            &format!("backup schedule set --selector tier={tier} -r nas --every 1d --keep 3"),
        );
        run(
            &agents,
            &format!("--credential {credential} volume create {tier} --size 1MiB --label tier={tier}"),
        );
    }
    let changed = run(
        &agents,
        &format!("--credential {credential} volume set silver --label tier=gold"),
    );
    assert_eq!(
        (&changed["labels"]["tier"], &changed["warnings"]),
        (&json!("gold"), &Value::Null)
    );
}

#[test]
fn a_restore_goes_to_the_pool_that_its_original_has_now() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    let repository = folder.path().join("backups").display().to_string();
    run(&agents, "volume create db --size 1MiB");
    run(&agents, &format!("backup create db -r {repository}"));
    run(&agents, "volume set db --pool other");
    run(&agents, &format!("backup restore db copy -r {repository}"));
    assert_eq!(info(&agents, "copy")["pool"], "other");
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

#[test]
#[ignore = ".ci/full slow"]
fn a_site_that_was_restored_from_an_image_keeps_its_newer_backups() {
    let folder = folder();
    let mut agents = site(folder.path(), 3, false);
    let nas = folder.path().join("nas").display().to_string();
    filled(&agents, "db", 2, "");
    let backups = |agents: &Agents, in_doubt: bool| {
        let listed = agents
            .weft_json(&["backup", "list", "-r", &nas])
            .unwrap_or_default();
        let listed = listed.as_array().into_iter().flatten();
        let listed = listed.filter(|backup| backup["state"] == "complete" && backup["in_doubt"] == in_doubt);
        BTreeSet::from_iter(listed.map(|backup| backup["name"].to_string()))
    };
    let copy_servers = |agents: &mut Agents, from: &str, to: &str| {
        for index in 0..3 {
            agents.kill(index).unwrap();
        }
        for index in 0..3 {
            let [from, to] = [from, to].map(|prefix| folder.path().join(format!("{prefix}{}", index + 1)));
            let _ = fs::remove_dir_all(&to);
            let copied = std::process::Command::new("cp")
                .arg("-a")
                .args([from, to])
                .status();
            assert!(copied.unwrap().success());
            agents.start(index).unwrap();
        }
    };
    run(&agents, "backup schedule set db -r nas --every 5s --keep 1");
    wait_until(&agents, "there is a backup", || {
        !backups(&agents, false).is_empty()
    });
    copy_servers(&mut agents, "n", "image");
    let manual = format!("-r {}", folder.path().join("manual").display());
    run(
        &agents,
        &format!("backup create db --name before --new-repository {manual}"),
    );
    let earlier = backups(&agents, false);
    wait_until(&agents, "later backups have replaced it", || {
        backups(&agents, false).is_disjoint(&earlier)
    });
    copy_servers(&mut agents, "image", "n");
    let good = backups(&agents, false);
    wait_until(&agents, "the schedule goes on", || {
        backups(&agents, true).len() >= 3
    });
    assert_eq!(info(&agents, "db")["labels"]["in-doubt"], "rollback");
    run(&agents, &format!("backup prune --keep 1 -r {nas}"));
    assert!(!backups(&agents, false).is_disjoint(&good));
    expect_refusal(
        &agents,
        &format!("backup restore db copy -r {nas}"),
        4,
        "from before the doubt",
    );

    run(&agents, &format!("backup create db --name after {manual}"));
    let pruned = run(&agents, &format!("backup prune --keep 1 {manual}"));
    assert_eq!(pruned["deleted"], serde_json::json!([]));

    run(&agents, "volume set db --unlabel in-doubt");
    wait_until(&agents, "the retention goes on", || {
        backups(&agents, true).is_empty()
    });
    assert!(backups(&agents, false).is_disjoint(&good));
}
