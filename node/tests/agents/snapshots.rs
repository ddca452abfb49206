//! Snapshots and clones, through takeovers, moves, rebuilds, a full pool and a recovery.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use weft_block::BlockError;
use weft_node::local_cluster::Agents;
use weft_proto::units::LbaRange;

use crate::common::{
    CHUNK_BLOCKS, HOSTNQN, attach, chunk_start, cluster, connect, expect_error, expect_refusal, folder,
    on_host, pattern, run, volume_with, write_chunk,
};
use crate::recovery::{expect, kill_all, lose_data_dir, recover, start_all, wait_for_catalogs, write};

const CHUNK: u64 = CHUNK_BLOCKS * 4096;

fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .map(|row| row[field].clone())
        .collect()
}

/// Waits until the owner has counted what each snapshot alone holds, in chunks.
fn expect_exclusive(agents: &Agents, chunks: &[u64]) {
    let wanted: Value = chunks.iter().map(|chunks| chunks * CHUNK).collect();
    let is_counted = |agents: &Agents| column(&run(agents, "snapshot list v"), "exclusive_bytes") == wanted;
    agents
        .wait_until(&format!("the snapshots hold {wanted}"), is_counted)
        .unwrap();
}

#[test]
fn a_snapshot_keeps_its_contents_through_takeover_rebuild_and_revert() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 4, 192);
    let volume = volume_with(&agents, "v", "32MiB", "2+1");
    write(&agents, &volume, 0..16, 1);
    run(&agents, "snapshot create v one");
    write(&agents, &volume, 0..4, 2);
    run(&agents, "snapshot create v@two");
    write(&agents, &volume, 2..8, 3);
    expect_exclusive(&agents, &[4, 2]);
    let diff = run(&agents, "snapshot diff v one two");
    assert_eq!(diff["ranges"], json!([{ "offset": 0, "length": 4 * CHUNK }]));
    assert_eq!(run(&agents, "snapshot diff v one")["changed_bytes"], 8 * CHUNK);
    expect_error(&agents, "snapshot create v one", 4, &["name_taken", "name=v@one"]);
    expect_refusal(&agents, "snapshot create v a/b", 1, "a/b");
    expect_refusal(&agents, "snapshot delete v tow", 3, "two");
    expect_error(&agents, "snapshot revert v one", 4, &["weft volume detach v"]);

    let one = attach(&agents, "v@one");
    expect(&agents, &one, 0..16, 1);
    let written = on_host(async { write_chunk(&connect(&agents, &one).await, 0, 9).await });
    assert_eq!(written, Err(BlockError::WriteProtected));
    expect_error(&agents, "snapshot delete v one", 4, &["--force"]);

    let owner = agents.owner("v").unwrap();
    agents.kill(owner).unwrap();
    let out = ["node", "out", &agents.list[owner].config.name.clone()];
    agents
        .wait_until("the node is out", |agents| agents.weft_ok(&out).is_ok())
        .unwrap();
    expect(&agents, &one, 0..16, 1);
    let is_healthy = |agents: &Agents| run(agents, "volume show v")["info"]["health"] == "healthy";
    agents.wait_until("the volume is rebuilt", is_healthy).unwrap();
    expect(&agents, &one, 0..16, 1);

    run(&agents, &format!("volume detach v --host {HOSTNQN}"));
    run(&agents, "snapshot revert v two");
    attach(&agents, "v");
    expect(&agents, &volume, 0..4, 2);
    expect(&agents, &volume, 4..16, 1);
    run(&agents, "snapshot delete v two");
    expect(&agents, &one, 0..16, 1);
    expect_exclusive(&agents, &[4]);
    expect_error(&agents, "volume delete v", 4, &["--force"]);
    let kinds = column(&run(&agents, "events --limit 1000"), "kind").to_string();
    assert!(
        kinds.contains("snapshot_created") && kinds.contains("snapshot_deleted"),
        "{kinds}"
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_group_on_different_owners_has_no_gap_in_dependent_writes() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 384);
    let volumes = ["a", "b"].map(|name| volume_with(&agents, name, "16MiB", "2+1"));
    run(&agents, "volume move a --to n1");
    run(&agents, "volume move b --to n2");
    let is_done = AtomicBool::new(false);
    let counter = |number: u64| weft_buffer::Bytes::from(number.to_le_bytes().repeat(512));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            on_host(async {
                let devices = [
                    connect(&agents, &volumes[0]).await,
                    connect(&agents, &volumes[1]).await,
                ];
                for number in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    for device in &devices {
                        let written =
                            device.write(chunk_start(0), &[counter(number)], weft_block::Durability::Cached);
                        written.await.unwrap();
                    }
                }
            });
        });
        let taken: Vec<_> = (0..8)
            .map(|round| agents.weft_ok(&["snapshot", "group", &format!("g{round}"), "a", "b"]))
            .collect();
        is_done.store(true, Ordering::Relaxed);
        assert!(taken.iter().all(Result::is_ok), "{taken:?}");
    });
    for round in 0..8 {
        let [first, second] = ["a", "b"].map(|name| {
            let image = agents
                .weft(&["volume", "export", &format!("{name}@g{round}"), "-"])
                .unwrap()
                .stdout;
            u64::from_le_bytes(image[..8].try_into().unwrap())
        });
        assert!(
            first == second || first == second + 1,
            "group {round} holds {first} and {second}"
        );
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn clones_run_on_other_servers_and_come_back_with_their_base_in_a_recovery() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 256);
    let golden = volume_with(&agents, "golden", "16MiB", "2+1");
    write(&agents, &golden, 0..16, 1);
    run(&agents, "snapshot create golden base");
    write(&agents, &golden, 0..16, 2);
    expect_refusal(&agents, "volume clone golden a", 2, "weft snapshot create golden");
    expect_refusal(&agents, "volume clone golden@base a --size 8MiB", 4, "16 MiB");
    run(&agents, "volume clone golden@base a");
    run(&agents, "volume clone golden@base b --size 32MiB");
    for (name, node) in [("golden", "n1"), ("a", "n2"), ("b", "n3")] {
        agents.wait_until_served(name).unwrap();
        run(&agents, &format!("volume move {name} --to {node}"));
    }
    let (a, b) = (attach(&agents, "a"), attach(&agents, "b"));
    write(&agents, &a, 0..4, 3);
    write(&agents, &b, 200..204, 4);
    let trimmed = LbaRange {
        start: chunk_start(15),
        count: CHUNK_BLOCKS,
    };
    on_host(async {
        connect(&agents, &b)
            .await
            .deallocate(vec![trimmed])
            .await
            .unwrap()
    });
    let expect_clones = |agents: &Agents| {
        expect(agents, &a, 0..4, 3);
        expect(agents, &a, 4..16, 1);
        expect(agents, &b, 0..15, 1);
        expect(agents, &b, 200..204, 4);
        let zeroes = on_host(async { connect(agents, &b).await.read(trimmed).await.unwrap() });
        assert!(zeroes.iter().all(|byte| *byte == 0));
    };
    expect_clones(&agents);
    expect_error(
        &agents,
        "snapshot delete golden base",
        4,
        &["weft volume flatten a"],
    );

    // The owner of the base fails.
    agents.kill(0).unwrap();
    expect_clones(&agents);
    agents.start(0).unwrap();
    agents.wait_for_drives(3).unwrap();

    wait_for_catalogs(&agents, r#""volumes":[1,2,3]"#);
    kill_all(&mut agents);
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);
    let (code, report) = recover(&agents, &["--yes", "--without", "golden"]);
    let results = [0, 1, 2].map(|index| &report["volumes"][index]["result"]);
    assert_eq!(results, ["left_out", "doubtful", "doubtful"]);
    assert_eq!((code, &report["recovered"]), (4, &json!(false)), "{report}");
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!((code, &report["recovered"]), (0, &json!(true)), "{report}");
    for name in ["golden", "a", "b"] {
        attach(&agents, name);
    }
    assert_eq!(run(&agents, "volume show a")["info"]["clone_of"], "golden@base");
    expect_clones(&agents);
    expect(&agents, &golden, 0..16, 2);

    // It stays in the trash for its clones, and no longer.
    assert_eq!(
        run(&agents, "volume delete golden --force")["trash"]["clones"],
        json!(["a", "b"])
    );
    expect_clones(&agents);
    run(&agents, "volume flatten a --wait");
    run(&agents, "volume flatten b --wait");
    agents
        .wait_until("the base is purged", |agents| {
            run(agents, "trash list") == json!([])
        })
        .unwrap();
    expect_clones(&agents);
}

#[test]
#[ignore = ".ci/full slow"]
fn deleting_snapshots_frees_a_pool_that_they_have_filled() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    let volume = volume_with(&agents, "v", "32MiB", "2+1");
    let fill = |round| {
        on_host(async {
            let device = connect(&agents, &volume).await;
            for chunk in 0..256 {
                write_chunk(&device, chunk, round).await?;
            }
            Ok::<(), BlockError>(())
        })
    };
    let mut rounds = 0;
    while fill(rounds)
        .inspect_err(|error| assert_eq!(*error, BlockError::CapacityExceeded))
        .is_ok()
    {
        run(&agents, &format!("snapshot create v s{rounds}"));
        rounds += 1;
        assert!(rounds < 7, "the drives hold less than that");
    }
    assert!(rounds >= 2, "{rounds}");
    let oldest = agents.weft(&["volume", "export", "v@s0", "-"]).unwrap().stdout;
    assert!(
        (0..)
            .zip(oldest.chunks(CHUNK as usize))
            .filter(|(chunk, data)| **data == *pattern(*chunk, 0))
            .count()
            == 256
    );
    for round in (0..rounds).rev() {
        run(&agents, &format!("snapshot delete v s{round}"));
    }
    agents
        .wait_until("the space has returned", |_| fill(20).is_ok())
        .unwrap();
    expect(&agents, &volume, 0..256, 20);
}

#[test]
fn a_schedule_takes_snapshots_that_outlive_it() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 96);
    volume_with(&agents, "v", "16MiB", "2+1");
    run(&agents, "snapshot create v mine");
    expect_refusal(
        &agents,
        "snapshot schedule set v --every 1h --keep 0",
        2,
        "--keep",
    );
    expect_refusal(&agents, "snapshot schedule remove v --every 1h", 3, "1h");
    assert_eq!(
        column(
            &run(&agents, "snapshot schedule set v --every 1h --keep 2"),
            "keep"
        ),
        json!([2])
    );
    let intervals = |agents: &Agents| column(&run(agents, "snapshot list"), "schedule_seconds");
    let is_taken = |agents: &Agents| intervals(agents).as_array().unwrap().contains(&json!(3600));
    agents
        .wait_until("the schedule takes a snapshot", is_taken)
        .unwrap();
    assert_eq!(run(&agents, "snapshot schedule remove v --every 1h"), json!([]));
    assert!(
        run(&agents, "snapshot list").as_array().unwrap().len() >= 2,
        "its snapshots stay"
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_recovery_names_a_clone_that_has_lost_its_base() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 256);
    write(&agents, &volume_with(&agents, "golden", "16MiB", "2+1"), 0..4, 1);
    run(&agents, "snapshot create golden base");
    run(&agents, "volume clone golden@base a");
    agents.wait_until_served("a").unwrap();
    write(&agents, &attach(&agents, "a"), 0..2, 2);
    wait_for_catalogs(&agents, r#""volumes":[1,2]"#);
    kill_all(&mut agents);
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);

    let (code, report) = recover(&agents, &["--yes", "--without", "golden", "--accept-loss"]);
    assert_eq!(
        (code, &report["recovered"], &report["not_serving"]),
        (4, &json!(true), &json!(["a"]))
    );
    expect(&agents, &attach(&agents, "a"), 0..2, 2);
    expect_refusal(&agents, "volume flatten a", 4, "base was not recovered");
}
