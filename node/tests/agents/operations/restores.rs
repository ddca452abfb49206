//! Getting data back from backups: images, restores in place and mounts, and volumes that are backed up together.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use weft_node::config::{ApiConfig, RepositoryConfig};
use weft_node::local_cluster::Agents;

use super::{expect, json};
use crate::common::{agents, attach, cluster, connect, folder, on_host, pattern, write_chunk};

/// Returns so many MiB of data that differs with `round`.
pub(super) fn disk(mib: u64, round: u64) -> Vec<u8> {
    Vec::from_iter((0..mib * 8).map(|chunk| pattern(chunk, round).to_vec())).concat()
}

/// Returns the image that `command`, which lacks only the file, exports.
pub(super) fn exported(agents: &Agents, command: &str) -> Vec<u8> {
    let output = agents.weft(&super::words(&format!("{command} -"))).unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn cluster_with_repository(directory: &Path) -> Agents {
    let mut agents = agents(directory, 0, 128);
    let repository = RepositoryConfig {
        name: "nas".into(),
        location: directory.join("nas").display().to_string(),
        key_file: None,
        no_encrypt: false,
        append_only: false,
    };
    agents.set_api(ApiConfig {
        repositories: vec![repository],
        ..ApiConfig::default()
    });
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    agents
}

#[test]
fn an_increment_has_only_the_changed_blocks_and_comes_back_as_an_image_and_in_place() {
    let directory = folder();
    let agents = cluster_with_repository(directory.path());
    let top = directory.path().display();
    let place = format!("-r nas --config {top}/n1/agent.toml");
    let first = disk(4, 1);
    let mut second = first.clone();
    for block in [3, 4, 300, 1023] {
        second[block * 4096] ^= 1;
    }
    second[500 * 4096..502 * 4096].fill(0);
    fs::write(directory.path().join("1.raw"), &first).unwrap();
    fs::write(directory.path().join("2.raw"), &second).unwrap();
    expect(&agents, &format!("volume import {top}/1.raw v"), 0, "");
    expect(&agents, &format!("backup create v --name one {place}"), 0, "");
    let updated = json(&agents, &format!("volume import {top}/2.raw v --update"));
    assert_eq!(updated["update"]["written_bytes"], 6 * 4096);
    let stored = json(&agents, &format!("backup create v --name two {place}"));
    assert_eq!(stored["read_bytes"], 6 * 4096);
    assert!(exported(&agents, &format!("backup export {place} v --at 2999-01-01")) == second);
    assert!(exported(&agents, &format!("backup export {place} v@one")) == first);
    expect(
        &agents,
        &format!("backup export {place} v --at 2020-01-01 -"),
        3,
        "no backup",
    );

    // What lies beyond the backup's end becomes zeroes.
    fs::write(directory.path().join("3.raw"), disk(6, 3)).unwrap();
    expect(
        &agents,
        &format!("volume import {top}/3.raw v --update"),
        0,
        "6 MiB differed",
    );
    expect(
        &agents,
        &format!("backup restore v --into v --encrypt {place}"),
        2,
        "keeps its settings",
    );
    let restored = json(&agents, &format!("backup restore v --into v {place}"));
    assert!(exported(&agents, "volume export v") == [second, vec![0; 2 << 20]].concat());
    let former = restored["update"]["former_snapshot"].as_str().unwrap();
    assert!(exported(&agents, &format!("volume export v@{former}")) == disk(6, 3));
    let restored = json(&agents, &format!("backup restore v@one --into v {place}"));
    assert_eq!(restored["update"]["written_bytes"], 6 * 4096);

    let wrong = format!(
        "volume import {top}/3.raw v --update --checksum sha256:{}",
        "0".repeat(64)
    );
    let advice = expect(&agents, &wrong, 4, "is partly changed");
    expect(&agents, "volume show v", 0, "unfinished");
    expect(
        &agents,
        "volume attach v --host nqn.2026-01.example:h",
        4,
        "only a part",
    );
    expect(&agents, &wrong, 4, "is partly changed");
    let revert = advice.split_once("`weft ").unwrap().1.split('`').next().unwrap();
    expect(&agents, revert, 0, "reverted");
    assert!(exported(&agents, "volume export v") == [first, vec![0; 2 << 20]].concat());
    attach(&agents, "v");
    expect(
        &agents,
        &format!("backup restore v --into v {place}"),
        4,
        "is attached",
    );
}

/// Returns the names of the complete backups that so many `volumes` have.
fn shared_backups(agents: &Agents, place: &str, volumes: usize) -> Vec<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    let listed = json(agents, &format!("backup list {place}"));
    let all = listed.as_array().into_iter().flatten();
    for backup in all.filter(|backup| backup["state"] == "complete") {
        *counts
            .entry(backup["name"].as_str().unwrap().to_owned())
            .or_default() += 1;
    }
    counts.retain(|_, count| *count == volumes);
    counts.into_keys().collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn rounds_that_outlast_their_interval_still_share_their_cuts() {
    let directory = folder();
    let agents = cluster_with_repository(directory.path());
    let place = format!("-r {}", directory.path().join("nas").display());
    let subnqns = ["a", "b", "c", "d", "e", "f"].map(|name| {
        expect(&agents, &format!("volume create {name} --size 2MiB"), 0, "");
        attach(&agents, name)
    });
    let schedule = "backup schedule set --pool default -r nas --keep 9 --every 5s --max-bandwidth 1MiB/s";
    on_host(async {
        let mut devices = Vec::new();
        for subnqn in &subnqns {
            devices.push(connect(&agents, subnqn).await);
        }
        // Each round of backups has 12 MiB to store.
        for round in 1..=120 {
            for (index, device) in (0..).zip(&devices) {
                for chunk in 0..16 {
                    write_chunk(device, chunk, 10 * round + index).await.unwrap();
                }
            }
            if round == 1 {
                expect(&agents, schedule, 0, "");
            }
            if shared_backups(&agents, &place, devices.len()).len() >= 3 {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        panic!(
            "no three cuts are stored whole: {}",
            json(&agents, &format!("backup list {place}"))
        );
    });
}

#[test]
fn the_volumes_of_one_schedule_are_backed_up_as_they_were_at_one_time() {
    let directory = folder();
    let agents = cluster_with_repository(directory.path());
    let place = format!("-r {}", directory.path().join("nas").display());
    let names = ["a-db", "b", "c", "d", "e", "f-log"];
    for name in names {
        expect(
            &agents,
            &format!("volume create {name} --size 1MiB --label app=shop"),
            0,
            "",
        );
    }
    let subnqns = [attach(&agents, "f-log"), attach(&agents, "a-db")];
    let schedule = "backup schedule set -l app=shop -r nas --keep 9";
    expect(
        &agents,
        &format!("{schedule} --every 5s --max-bandwidth 50MiB/s"),
        0,
        "at most 50",
    );
    let complete = || shared_backups(&agents, &place, names.len());
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let rounds = std::thread::scope(|scope| {
        // Each transaction reaches the log before the database.
        let writer = scope.spawn(|| {
            on_host(async {
                let devices = [
                    connect(&agents, &subnqns[0]).await,
                    connect(&agents, &subnqns[1]).await,
                ];
                let mut round = 0;
                while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
                    round += 1;
                    for device in &devices {
                        write_chunk(device, 0, round).await.unwrap();
                    }
                    tokio::time::sleep(std::time::Duration::from_millis(30)).await;
                }
                round
            })
        });
        let waited = agents.wait_until("two cuts are backed up", |_| complete().len() >= 2);
        is_over.store(true, std::sync::atomic::Ordering::Relaxed);
        waited.unwrap();
        writer.join().unwrap()
    });
    for backup in complete() {
        let [db, log] = ["a-db", "f-log"].map(|volume| {
            let image = exported(&agents, &format!("backup export {place} {volume}@{backup}"));
            (1..=rounds)
                .find(|round| image.starts_with(&pattern(0, *round)))
                .unwrap_or(0)
        });
        assert!(
            log == db || log == db + 1,
            "{backup}: the log is at {log}, and the database at {db}"
        );
    }
    let mut daily = super::words(schedule);
    daily.extend(["--every", "1d", "--at", "2:30 Europe/Berlin"]);
    assert!(agents.weft(&daily).unwrap().status.success());
    expect(&agents, "backup schedule list b", 0, "1d at 02:30 Europe/Berlin");
}

#[test]
fn a_backup_with_known_damage_is_not_restored_in_place_without_consent() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 128);
    let top = directory.path().display();
    fs::write(directory.path().join("1.raw"), disk(1, 1)).unwrap();
    expect(&agents, &format!("volume import {top}/1.raw v"), 0, "");
    expect(&agents, &format!("backup create v -r {top}/nas"), 0, "");
    shell(
        directory.path(),
        "truncate -s -1 $(find nas -type f -printf '%s %p\\n' | sort -n | tail -1 | cut -d' ' -f2)",
    );
    let verify = format!("backup verify -r {top}/nas");
    assert!(!agents.weft(&super::words(&verify)).unwrap().status.success());
    let restore = format!("backup restore v --into v -r {top}/nas");
    expect(&agents, &restore, 4, "--skip-damaged");
    assert!(exported(&agents, "volume export v") == disk(1, 1));
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_that_misses_its_cut_is_reported_and_the_others_stay_together() {
    let directory = folder();
    let agents = cluster_with_repository(directory.path());
    let top = directory.path().display();
    for name in ["a", "b", "c"] {
        expect(&agents, &format!("volume create {name} --size 1MiB"), 0, "");
    }
    fs::write(directory.path().join("1.raw"), disk(1, 1)).unwrap();
    let wrong_checksum = "0".repeat(64);
    let update = format!("volume import {top}/1.raw a --update --checksum sha256:{wrong_checksum}");
    expect(&agents, &update, 4, "is partly changed");
    let schedule = "backup schedule set --pool default -r nas --every 366d --keep 1";
    expect(&agents, schedule, 0, "");
    let backups = |agents: &Agents| {
        let listed = json(agents, &format!("backup list -r {top}/nas"));
        let all = listed.as_array().into_iter().flatten();
        let complete = all.filter(|backup| backup["state"] == "complete");
        Vec::from_iter(complete.map(|backup| backup["name"].clone()))
    };
    let has_others = |agents: &Agents| backups(agents).len() == 2;
    agents.wait_until("b and c are backed up", has_others).unwrap();
    let names = backups(&agents);
    assert_eq!(names[0], names[1]);

    expect(&agents, &format!("volume import {top}/1.raw a --update"), 0, "");
    let has_all = |agents: &Agents| backups(agents).len() == 3;
    agents.wait_until("a is backed up", has_all).unwrap();
    let finding = |agents: &Agents| {
        let health = json(agents, "health");
        let mut checks = health["checks"].as_array()?.iter();
        checks.find(|check| check["code"] == "backup_failed").cloned()
    };
    agents
        .wait_until("health names the third backup", |agents| {
            finding(agents).is_some()
        })
        .unwrap();
    let finding = finding(&agents).unwrap();
    assert_eq!(finding["subjects"], serde_json::json!(["a"]));
    weft_message::assert_says!(finding["details"][0], "from another time");
}

#[track_caller]
fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_file_that_is_only_in_the_journal_is_read_from_a_backup_and_from_a_snapshot() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    let top = directory.path().display();
    // The copy is what a power failure would leave, in the second of two partitions.
    shell(
        directory.path(),
        "truncate -s 8M boot root; mkfs.ext4 -q boot; mkfs.ext4 -q root; mkdir live; mount -o loop root live
         echo precious > live/file; sync live/file; cp root crashed; umount live",
    );
    let mut image = vec![0; 1 << 20];
    for (entry, start) in image[446..478].chunks_mut(16).zip([2048_u32, 2048 + 16_384]) {
        entry[4] = 0x83;
        entry[8..].copy_from_slice([start.to_le_bytes(), 16_384_u32.to_le_bytes()].as_flattened());
    }
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    image.extend(
        ["boot", "crashed"]
            .map(|name| fs::read(directory.path().join(name)).unwrap())
            .concat(),
    );
    fs::write(directory.path().join("vm.raw"), image).unwrap();
    expect(&agents, &format!("volume import {top}/vm.raw vm"), 0, "");
    expect(&agents, "snapshot create vm@s", 0, "");
    expect(&agents, &format!("backup create vm -r {top}/nas"), 0, "");

    let mount = format!("backup mount vm {top}/mnt -r {top}/nas");
    let output = Command::new(crate::common::binary())
        .args(super::words(&mount))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    weft_message::assert_says!(
        String::from_utf8_lossy(&output.stderr),
        "partition 2 (ext4, 8 MiB)"
    );
    for command in [
        format!("backup mount vm {top}/mnt -r {top}/nas"),
        format!("volume mount vm@s {top}/mnt"),
        format!("volume mount vm {top}/mnt"),
    ] {
        expect(&agents, &format!("{command} --partition 2"), 0, "read-only");
        let read = fs::read(directory.path().join("mnt/file"));
        let written = fs::write(directory.path().join("mnt/other"), "");
        expect(&agents, &format!("volume unmount vm {top}/mnt"), 0, "unmounted");
        assert_eq!(read.unwrap(), b"precious\n");
        assert_eq!(
            written.unwrap_err().kind(),
            std::io::ErrorKind::ReadOnlyFilesystem
        );
    }
    let is_tidy = |agents: &Agents| {
        let snapshots = json(agents, "snapshot list vm");
        let snapshots = snapshots.as_array().unwrap();
        snapshots.len() == 2 && snapshots.iter().all(|snapshot| snapshot["holds"][0].is_null())
    };
    agents
        .wait_until("the mounts' processes have ended", is_tidy)
        .unwrap();
}
