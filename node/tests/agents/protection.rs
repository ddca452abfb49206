//! The model of a volume on real agents: what waits, stops and background jobs do about bases, stores, fast pools and keys.

mod retention;
mod waits;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weft_message::assert_says;
use weft_node::config::{ApiConfig, RepositoryConfig};
use weft_node::local_cluster::Agents;
use weft_proto::media::Media;
use weft_proto::nqn::Nqn;
use weft_proto::units::{Lba, LbaRange};

use crate::common::{
    CHUNK_BLOCKS, agents, attach, connect, expect_refusal, folder, on_host, run, write_chunk,
};
use crate::http::Http;
use crate::recovery::{expect, has_check, kill_all, start_all, write};

/// The indices of each node's drives.
const SCM: usize = 0;
const QLC: usize = 1;

/// Makes copies as slow as if the volumes had terabytes.
const THROTTLE: &str = "cluster set --rebuild-min-rate 1MiB/s --rebuild-max-rate 1MiB/s";
const UNTHROTTLE: &str = "cluster set --rebuild-max-rate 1GiB/s --rebuild-min-rate 256MiB/s";

fn key_file(folder: &Path) -> PathBuf {
    folder.join("keys")
}

/// Returns a cluster with a key, the repository `nas`, and the 2+1 pools `default` on QLC and `other` on SCM.
fn site(folder: &Path, nodes: usize, is_secure: bool) -> Agents {
    let mut agents = agents(folder, 0, 256);
    crate::common::write_keys(&key_file(folder), "5a".repeat(32));
    agents.set_key_file(&key_file(folder));
    agents.set_secure(is_secure);
    agents.set_drives(2);
    agents.set_media(&[Media::SCM, Media::LARGE_QLC]);
    agents.set_api(ApiConfig {
        repositories: vec![RepositoryConfig {
            no_encrypt: false,
            append_only: false,
            name: "nas".into(),
            location: folder.join("nas").display().to_string(),
            key_file: None,
        }],
        ..ApiConfig::default()
    });
    for _ in 0..nodes {
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    run(&agents, "pool set default --class qlc --ec 2+1");
    run(&agents, "pool create other --class scm --ec 2+1");
    agents
}

/// Creates a volume whose first `chunks` chunks have the data of round 1.
fn filled(agents: &Agents, name: &str, chunks: u64, options: &str) -> Nqn {
    run(
        agents,
        format!("volume create {name} --size 64MiB {options}").trim(),
    );
    let subnqn = attach(agents, name);
    write(agents, &subnqn, 0..chunks, 1);
    subnqn
}

fn info(agents: &Agents, name: &str) -> Value {
    run(agents, &format!("volume show {name}"))["info"].take()
}

fn wait_until(agents: &Agents, what: &str, holds: impl Fn() -> bool) {
    agents.wait_until(what, |_| holds()).unwrap();
}

/// Destroys one drive of each of `nodes`, and restarts all agents, which have recent data in memory.
fn destroy(agents: &mut Agents, drive: usize, nodes: std::ops::Range<usize>) {
    kill_all(agents);
    for agent in &agents.list[nodes] {
        fs::remove_file(&agent.config.drives[drive].path).unwrap();
    }
    start_all(agents);
}

#[test]
fn a_clone_gets_the_protection_that_its_base_lacks_unless_that_is_declined() {
    let folder = folder();
    let mut agents = site(folder.path(), 3, false);
    filled(&agents, "scratch", 16, "--ec 3+0 --no-redundancy");
    run(&agents, "snapshot create scratch s");
    run(&agents, "volume clone scratch@s thin --ec 2+1 --no-flatten");
    run(&agents, "volume clone scratch@s gold --ec 2+1 --encrypt");
    run(&agents, "volume set gold --ec 2+1 --wait");
    let gold = info(&agents, "gold");
    assert_eq!(gold["clone_of"], Value::Null);
    assert_eq!(gold["protection"]["achieved"]["servers"], 1);
    assert_eq!(gold["protection"]["encrypted"], true);

    let thin = info(&agents, "thin");
    assert_eq!(thin["clone_of"], "scratch@s");
    assert_eq!(thin["protection"]["achieved"]["drives"], 0);
    let gap = &thin["protection"]["gaps"][0];
    assert_eq!([&gap["cause"], &gap["state"]], ["weaker_base", "declined"]);
    run(&agents, "volume set thin --ec 2+1 --no-flatten=false --wait");
    assert_eq!(info(&agents, "thin")["clone_of"], Value::Null);

    let clones = ["gold", "thin"].map(|name| attach(&agents, name));
    destroy(&mut agents, QLC, 1..2);
    for clone in clones {
        expect(&agents, &clone, 0..16, 1);
    }
}

#[test]
fn a_change_that_takes_protection_from_another_volume_needs_consent() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    filled(&agents, "golden", 2, "");
    run(&agents, "snapshot create golden s");
    run(&agents, "volume clone golden@s vm --no-flatten");
    let lower = "volume set golden --ec 3+0 --no-redundancy";
    expect_refusal(
        &agents,
        lower,
        4,
        "volume vm would survive no server and no drive",
    );
    assert_eq!(info(&agents, "golden")["ec"], "2+1");

    let http = Http::new(&agents, 0);
    let mut body = json!({"ec": "3+0", "no_redundancy": true});
    let refusal = http.expect(409, "POST volumes/golden/reencode", body.clone());
    assert_says!(refusal, "allow_less_protection");
    body["allow_less_protection"] = json!(true);
    let reply = http.call("POST volumes/golden/reencode", &body);
    assert_eq!(reply.status, 202);
    assert_says!(reply.header("weft-warning"), "volume vm would survive");
    assert_eq!(info(&agents, "vm")["protection"]["achieved"]["drives"], 0);

    let scrubs = run(&agents, "scrub status vm");
    assert_eq!([&scrubs[0]["volume"], &scrubs[1]["volume"]], ["vm", "golden"]);
    run(&agents, "volume set vm --pool other");
    run(&agents, "volume delete golden --force");
    expect_refusal(&agents, "pool delete default", 4, "golden");
}

#[test]
fn no_node_may_stop_or_leave_with_the_last_copy_of_a_key() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    filled(&agents, "secret", 1, "--encrypt");
    let may_stop = || {
        agents
            .weft(&["node", "ok-to-stop", "n1"])
            .unwrap()
            .status
            .success()
    };
    wait_until(&agents, "a node may stop", may_stop);
    let key = fs::read(key_file(folder.path())).unwrap();
    fs::write(key_file(folder.path()), "").unwrap();
    let refusal = agents.weft(&["node", "ok-to-stop", "n1"]).unwrap();
    let said = String::from_utf8_lossy(&[refusal.stdout, refusal.stderr].concat()).into_owned();
    assert!(!refusal.status.success(), "{said}");
    assert_says!(said, "volume secret needs key");
    fs::write(key_file(folder.path()), key).unwrap();
    wait_until(&agents, "a node may stop again", may_stop);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_operator_uses_a_clone_whose_base_is_hidden() {
    let folder = folder();
    let path = |name| folder.path().join(name).display().to_string();
    let agents = site(folder.path(), 3, true);
    filled(&agents, "golden", 8, "");
    run(&agents, "snapshot create golden s");
    run(&agents, "volume clone golden@s vm --pool other");
    let credential = path("tenant.pem");
    run(
        &agents,
        &format!("credential create tenant --role volume-operator --pool other --out {credential}"),
    );
    for line in [
        "volume show vm".to_owned(),
        format!("volume export vm {}", path("vm.raw")),
        format!("backup create vm -r {}", path("backups")),
        "volume flatten vm --wait".to_owned(),
    ] {
        let said = run(&agents, &format!("--credential {credential} {line}")).to_string();
        assert!(!said.contains("golden"), "{line}: {said}");
    }
    assert!(
        fs::read(path("vm.raw"))
            .unwrap()
            .starts_with(&crate::common::pattern(0, 1))
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_move_ends_when_nothing_is_left_in_the_former_pools_store_or_in_a_base() {
    let folder = folder();
    let mut agents = site(folder.path(), 3, false);
    run(&agents, "pool set default --dedup on");
    filled(&agents, "a", 64, "");
    let moved = filled(&agents, "b", 64, "");
    run(&agents, "dedup start --wait");
    assert_eq!(info(&agents, "b")["shared_bytes"], 8 << 20);
    run(&agents, "snapshot create a s");
    run(&agents, "volume clone a@s clone");
    let clone = attach(&agents, "clone");
    run(&agents, THROTTLE);
    for name in ["clone", "b"] {
        run(&agents, &format!("volume set {name} --pool other --wait"));
    }
    destroy(&mut agents, QLC, 0..3);
    expect(&agents, &moved, 0..64, 1);
    expect(&agents, &clone, 0..64, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_store_takes_no_blocks_before_it_has_their_parity() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    run(&agents, "pool set default --dedup on");
    for name in ["x", "y"] {
        filled(&agents, name, 256, "--ec 2+0 --no-redundancy");
    }
    run(&agents, "dedup start --wait");
    run(&agents, THROTTLE);
    filled(&agents, "db", 8, "");
    run(&agents, "dedup start");
    let store_parity = || info(&agents, "dedup-store.default")["protection"]["achieved"]["drives"].take();
    wait_until(&agents, "the store has parity", || {
        let db = info(&agents, "db");
        assert_eq!(db["protection"]["achieved"]["drives"], 1, "{db}");
        store_parity() == 1
    });
    run(&agents, UNTHROTTLE);
    run(&agents, "dedup start --wait");
    assert_eq!(info(&agents, "db")["shared_bytes"], 1 << 20);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_change_of_code_ends_when_the_fast_pools_bands_have_the_parity() {
    let folder = folder();
    let mut agents = site(folder.path(), 5, false);
    run(&agents, "pool set other --ec 1+1");
    run(&agents, "pool set default --fast-pool other");
    let db = filled(&agents, "db", 0, "");
    on_host(async {
        let device = connect(&agents, &db).await;
        // Only small writes stay in the fast pool.
        for chunk in 0..32 {
            for (index, piece) in (0..).zip(crate::common::pattern(chunk, 1).chunks(32 << 10)) {
                let start = Lba(chunk * CHUNK_BLOCKS + index * 8);
                let data = [piece.to_vec().into()];
                device
                    .write(start, &data, weft_block::Durability::Durable)
                    .await
                    .unwrap();
            }
        }
    });
    run(&agents, THROTTLE);
    run(&agents, "pool set other --ec 1+2");
    run(&agents, "volume set db --ec 2+2 --wait");
    assert_eq!(info(&agents, "db")["protection"]["achieved"]["drives"], 2);
    let owner = agents.owner("db").unwrap().min(3);
    destroy(&mut agents, SCM, owner..owner + 2);
    expect(&agents, &db, 0..32, 1);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_trim_of_shared_blocks_makes_room_in_a_full_pool() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    run(&agents, "pool set default --dedup on");
    let twins = ["a", "b"].map(|name| filled(&agents, name, 512, ""));
    run(&agents, "dedup start --wait");
    run(&agents, "volume create filler --size 1GiB");
    let filler = attach(&agents, "filler");
    on_host(async {
        let device = connect(&agents, &filler).await;
        let mut chunk = 0;
        while write_chunk(&device, chunk, 2).await != Err(weft_block::BlockError::CapacityExceeded) {
            chunk += 1;
            assert!(chunk < 8192, "the pool never became full");
        }
    });
    wait_until(&agents, "the pool is full", || has_check(&agents, "pool_full"));
    on_host(async {
        for twin in &twins {
            let all = LbaRange {
                start: Lba(0),
                count: 512 * CHUNK_BLOCKS,
            };
            connect(&agents, twin).await.deallocate(vec![all]).await.unwrap();
        }
    });
    wait_until(&agents, "the store is empty", || {
        info(&agents, "dedup-store.default")["stored_bytes"].as_u64() < Some(8 << 20)
    });
    wait_until(&agents, "the pool has room", || !has_check(&agents, "pool_full"));
}
