//! Encryption at rest: what the drives hold, missing keys, and rotation.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::json;
use weft_health::Code;
use weft_node::local_cluster::Agents;

use crate::advice::Advice;
use crate::common::{agents, attach, expect_refusal, folder, pattern, run, volume_with, write_keys};
use crate::recovery::{expect, kill_all, lose_data_dir, recover, start_all, wait_for_catalogs, write};

/// Whether a file below `path` has `needle`.
fn contains(path: &Path, needle: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| contains(&entry.path(), needle)),
        Err(_) => fs::read(path).is_ok_and(|bytes| memchr::memmem::find(&bytes, needle).is_some()),
    }
}

fn is_stored(agents: &Agents, needle: &[u8]) -> bool {
    agents.list.iter().any(|agent| {
        let places = [
            &agent.config.drives[0].path,
            &agent.config.data_dir,
            agent.log_path(),
        ];
        places.iter().any(|path| contains(path, needle))
    })
}

#[test]
fn drives_hold_no_plaintext_and_a_wrong_key_locks_the_volume() {
    let folder = folder();
    let (key_file, old, new) = (folder.path().join("keys"), "5a".repeat(32), "c3".repeat(32));
    let mut agents = agents(folder.path(), 0, 96);
    agents.set_key_file(&key_file);
    for _ in 0..4 {
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    let create = "volume create secret --size 16MiB --ec 2+1 --encrypt";
    expect_refusal(&agents, create, 4, "encryption.key_file");
    write_keys(&key_file, &old);
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o644)).unwrap();
    expect_refusal(&agents, create, 4, "chmod 600");
    write_keys(&key_file, &old);
    run(&agents, create);
    let secret = attach(&agents, "secret");
    write(&agents, &secret, 0..16, 1);
    run(&agents, "snapshot create secret s");
    run(&agents, "volume clone secret@s copy");
    let copy = attach(&agents, "copy");
    write(&agents, &copy, 0..2, 2);
    run(&agents, "volume flatten copy --wait");
    assert_eq!(run(&agents, "volume show copy")["info"]["encrypted"], true);
    write(&agents, &volume_with(&agents, "plain", "16MiB", "2+1"), 0..1, 3);
    assert!(
        is_stored(&agents, &pattern(0, 3)[..64]),
        "the search finds plaintext"
    );
    for needle in [
        &pattern(0, 1)[..64],
        &pattern(9, 1)[..64],
        &pattern(0, 2)[..64],
        old.as_bytes(),
    ] {
        assert!(!is_stored(&agents, needle));
    }

    // With another key nothing is served, and a lost drive is rebuilt all the same.
    kill_all(&mut agents);
    fs::write(&key_file, &new).unwrap();
    start_all(&mut agents);
    let locked = Advice::of(Code::VolumeLocked, &agents);
    let missing = Advice::of(Code::KeyMissing, &agents);
    locked.run(&agents, "key status", "");
    missing.run(&agents, "key status", "");
    let is_locked = |agents: &Agents| run(agents, "volume show secret")["info"]["state"] == "locked";
    agents.wait_until("its state says so", is_locked).unwrap();
    expect_refusal(&agents, "volume export secret@s -", 4, "weft key status");
    agents.wait_for_drives(4).unwrap();
    let owner = &agents.list[agents.owner("secret").unwrap()].config.name;
    run(&agents, &format!("node drain {owner} --wait"));
    fs::write(&key_file, format!("{new}\n{old}\n")).unwrap();
    locked.expect_gone(&agents);
    missing.expect_gone(&agents);
    expect(&agents, &secret, 0..16, 1);

    let before = run(&agents, "key status")["current"].clone();
    let rotated = run(&agents, "key rotate --wait");
    assert!(
        rotated["rotation_done"] == true && rotated["current"] != before,
        "{rotated}"
    );

    // The roots have the new wrapping: a recovery needs the new key alone.
    wait_for_catalogs(&agents, r#""volumes":[1,2,3]"#);
    kill_all(&mut agents);
    fs::write(&key_file, &new).unwrap();
    (0..4).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!((code, &report["recovered"]), (0, &json!(true)), "{report}");
    expect(&agents, &attach(&agents, "secret"), 0..16, 1);
    expect(&agents, &attach(&agents, "copy"), 0..2, 2);
    expect(&agents, &copy, 2..16, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_recovery_without_the_key_names_the_locked_volumes() {
    let folder = folder();
    let key_file = folder.path().join("keys");
    let mut agents = agents(folder.path(), 0, 96);
    agents.set_key_file(&key_file);
    write_keys(&key_file, "5a".repeat(32));
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    run(&agents, "volume create secret --size 16MiB --ec 2+1 --encrypt");
    write(&agents, &attach(&agents, "secret"), 0..2, 1);
    volume_with(&agents, "plain", "16MiB", "2+1");
    wait_for_catalogs(&agents, r#""volumes":[1,2]"#);
    kill_all(&mut agents);
    fs::write(&key_file, "c3".repeat(32)).unwrap();
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);

    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!(
        (code, &report["recovered"], &report["not_serving"]),
        (4, &json!(true), &json!(["secret"]))
    );
    fs::write(&key_file, "5a".repeat(32)).unwrap();
    expect(&agents, &attach(&agents, "secret"), 0..2, 1);
}
