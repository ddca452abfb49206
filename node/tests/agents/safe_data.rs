//! What a user gets who gives no option: no data is lost, weakened or exposed, and no option is ignored.

use std::process::Command;

use serde_json::json;

use crate::common::{
    agents, attach, cluster, connect, expect_chunk, expect_error, expect_refusal, folder, on_host, pattern,
    run, volume_with, write_chunk, write_keys,
};
use crate::drive_names::Loop;

#[test]
fn a_restore_keeps_the_pool_and_the_parity_or_asks() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 256);
    let repository = folder.path().join("backups").display().to_string();
    let restore = |options: &str| format!("backup restore payroll {options} -r {repository}");
    let placement = |name: &str| {
        let info = &run(&agents, &format!("volume show {name}"))["info"];
        json!([info["pool"], info["ec"]])
    };
    for line in ["pool create hr --ec 2+1", "pool create spare --ec 2+1"] {
        run(&agents, line);
    }
    run(&agents, "volume create payroll --size 8MiB --pool hr --ec 1+2");
    run(&agents, &format!("backup create payroll -r {repository}"));
    expect_refusal(
        &agents,
        &format!("backup list pyroll -r {repository}"),
        3,
        "pyroll",
    );
    let elsewhere = format!("backup create payroll -r {repository}-unmounted");
    expect_refusal(&agents, &elsewhere, 4, "--new-repository");
    run(&agents, &format!("{elsewhere} --new-repository"));
    run(&agents, "volume delete payroll");

    run(&agents, &restore("restored"));
    assert_eq!(placement("restored"), json!(["hr", "1+2"]));
    run(&agents, "volume delete restored");
    run(&agents, "pool delete hr");
    expect_refusal(&agents, &restore("restored"), 4, "--pool");
    run(&agents, &restore("restored --pool spare --ec 2+1"));
    assert_eq!(placement("restored"), json!(["spare", "2+1"]));
}

#[test]
fn a_refusal_names_all_that_force_would_destroy() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    run(&agents, "volume create db --size 8MiB --ec 2+1");
    attach(&agents, "db");
    run(&agents, "snapshot create db year-end");
    for text in [
        "is in use by nqn.",
        "1 snapshot (year-end)",
        "those snapshots for good",
    ] {
        expect_refusal(&agents, "volume delete db", 4, text);
    }
}

#[test]
fn a_repeated_command_does_not_ignore_its_options() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, 96);
    let agent = &agents.control_addresses()[0];
    let name = run(&agents, "status")["name"].as_str().unwrap().to_owned();
    let init = format!("init --name {name} --agent {agent} --if-not-exists");
    assert_eq!(run(&agents, &init)["already_member"], true);
    expect_error(
        &agents,
        &format!("{init} --voters 5"),
        4,
        &["weft cluster set --voters 5"],
    );

    let drive = &agents.list[0].config.drives[0].path;
    let file = std::fs::File::options().write(true).open(drive).unwrap();
    file.set_len(192 << 20).unwrap();
    let add = format!("drive add --agent {agent} --path {} --class qlc", drive.display());
    expect_refusal(&agents, &add, 4, "is in service with the class tlc");
    let adapter = "adapter add a1 --address 127.0.0.1:1 --credential-name a1";
    expect_refusal(&agents, adapter, 4, "the cluster is open");
}

#[test]
fn an_encrypted_volume_needs_the_key_on_every_node() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 96);
    let files = ["a", "b", "c"].map(|name| folder.path().join(name));
    for file in &files {
        agents.set_key_file(file);
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    let create = "volume create v --size 8MiB --ec 2+1 --encrypt";
    for (file, key) in files.iter().zip(["5a", "5a", "c3"]) {
        write_keys(file, key.repeat(32));
    }
    expect_refusal(
        &agents,
        create,
        4,
        "n3 cannot encrypt a volume: it lacks cluster key",
    );
    write_keys(&files[2], "5a".repeat(32));
    run(&agents, create);
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_disk_is_one_drive_and_is_neither_imported_nor_overwritten_while_it_is_in_use() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, 96);
    let file = folder.path().join("disk");
    std::fs::File::create(&file).unwrap().set_len(256 << 20).unwrap();
    let disk = Loop::with(&file, &["--partscan"]);
    let name = disk.0.display();
    run(&agents, "volume create v --size 8MiB --ec 1+0 --no-redundancy");
    let (import, export) = (
        format!("volume import {name} w"),
        format!("volume export v {name} --force"),
    );
    let writer = std::fs::File::options().write(true).open(&disk.0).unwrap();
    for line in [&import, &export] {
        expect_refusal(
            &agents,
            line,
            4,
            &format!("in use by process {}", std::process::id()),
        );
    }
    drop(writer);

    for (number, start) in [("1", "2048"), ("2", "262144")] {
        let added = Command::new("addpart")
            .arg(&disk.0)
            .args([number, start, "204800"])
            .status();
        assert!(added.unwrap().success());
    }
    let agent = &agents.control_addresses()[0];
    let add = |number: u8| format!("drive add --agent {agent} --path {name}p{number}");
    run(&agents, &add(1));
    expect_refusal(&agents, &add(2), 4, "they would fail together");
    for line in [&import, &export] {
        expect_refusal(
            &agents,
            line,
            4,
            "it is in use by a mounted file system, a volume manager or an agent",
        );
    }
}

#[test]
fn a_guaranteed_volume_is_written_whole_after_another_has_filled_the_pool() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    expect_refusal(
        &agents,
        "volume create huge --size 1GiB --ec 2+1 --guarantee",
        4,
        "no room to guarantee 1 GiB",
    );
    run(&agents, "volume create kept --size 48MiB --ec 2+1 --guarantee");
    expect_error(&agents, "volume resize kept --size 1GiB", 4, &["no_room"]);
    assert_eq!(run(&agents, "status")["pools"][0]["guaranteed_bytes"], 48 << 20);
    run(&agents, "volume set kept --guarantee=false");
    run(&agents, "volume set kept --guarantee --label lost-writes=true");
    let health = agents.weft(&["health"]).unwrap();
    assert!(
        String::from_utf8_lossy(&health.stdout).contains("writes_lost"),
        "{health:?}"
    );
    let host = format!("volume attach kept --host {}", crate::common::HOSTNQN);
    expect_refusal(&agents, &host, 4, "WRITES WERE LOST");
    run(
        &agents,
        "volume set kept --unlabel lost-writes --label proxmox-new=true",
    );
    run(&agents, "volume set kept --guarantee");
    assert_eq!(run(&agents, "volume list --selector proxmox-new=true"), json!([]));
    let thin = volume_with(&agents, "thin", "1GiB", "2+1");
    let kept = attach(&agents, "kept");
    let chunks = (48 << 20) / pattern(0, 1).len() as u64;
    on_host(async {
        let thin = connect(&agents, &thin).await;
        let kept = connect(&agents, &kept).await;
        let mut chunk = 0;
        let refusal = loop {
            match write_chunk(&thin, chunk, 1).await {
                Ok(()) => chunk += 1,
                Err(error) => break error,
            }
        };
        assert_eq!(refusal, weft_block::BlockError::CapacityExceeded);
        for chunk in 0..chunks {
            write_chunk(&kept, chunk, 1).await.unwrap();
        }
        expect_chunk(&kept, chunks - 1, 1).await;
    });
    expect_error(
        &agents,
        "snapshot create kept s",
        4,
        &["weft volume set kept --guarantee=false"],
    );
    run(
        &agents,
        &format!("volume detach kept --host {}", crate::common::HOSTNQN),
    );
    run(
        &agents,
        &format!("volume export kept {}/kept.raw", folder.path().display()),
    );
    assert_eq!(
        run(&agents, "volume set kept --guarantee=false")["guarantee"],
        false
    );
    run(&agents, "snapshot create kept s");
}
