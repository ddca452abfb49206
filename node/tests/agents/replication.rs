//! Replication between two clusters of one server each. `chaos --scenario replication` injects the faults.

use std::fs;
use std::path::Path;

use weft_client::{ByteRange, Client, CredentialStore};
use weft_health::Code;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_proto::units::LbaRange;
use weft_state::services::replication::{NewReplica, ReplicationCommand};

use crate::advice::Advice;
use crate::common::{
    CHUNK_BLOCKS, HOSTNQN, agents, attach, chunk_start, cluster_map, connect, expect_error, expect_refusal,
    folder, on_host, run, write_chunk,
};
use crate::drive_faults::damage_host_data;
use crate::recovery::{has_check, recover};

const NAMES: [&str; 2] = ["north", "south"];

/// Forms both clusters. Each has the other as its peer, and a cluster key of its own.
fn sites(directory: &Path, is_secure: bool) -> [Agents; 2] {
    let mut sites = NAMES.map(|name| {
        fs::create_dir(directory.join(name)).unwrap();
        agents(&directory.join(name), 0, 512)
    });
    for site in 0..2 {
        let peer = NAMES[1 - site];
        let addresses = sites[1 - site].first_control_addresses(1);
        let keys = directory.join(format!("{}.keys", NAMES[site]));
        crate::common::write_keys(&keys, format!("c{site}").repeat(32));
        let agents = &mut sites[site];
        agents.add_peer(
            peer,
            addresses,
            is_secure.then(|| directory.join(format!("{peer}.pem"))),
        );
        agents.set_key_file(&keys);
        agents.set_secure(is_secure);
        agents.set_drives(3);
        agents.add().unwrap();
        agents.form(1).unwrap();
    }
    sites
}

/// Attaches the test's host to `volume` for as long as `work` takes.
fn with_host(agents: &Agents, volume: &str, work: impl AsyncFnOnce(weft_block::Device)) {
    let subnqn: Nqn = attach(agents, volume);
    on_host(async { work(connect(agents, &subnqn).await).await });
    run(agents, &format!("volume detach {volume} --host {HOSTNQN}"));
}

fn write(agents: &Agents, volume: &str, chunks: &[u64], round: u64) {
    with_host(agents, volume, async |device| {
        for chunk in chunks {
            write_chunk(&device, *chunk, round).await.unwrap();
        }
    });
}

/// Returns the digest of a volume or a snapshot.
fn digest(agents: &Agents, name: &str) -> blake3::Hash {
    on_host(async {
        let client = Client::new(agents.control_addresses())
            .unwrap()
            .with_identity(agents.identity());
        let contents = client.contents(name).await.unwrap();
        let mut hasher = blake3::Hasher::new();
        for offset in (0..contents.size_bytes()).step_by(1 << 20) {
            hasher.update(
                &contents
                    .read(ByteRange {
                        offset,
                        length: 1 << 20,
                    })
                    .await
                    .unwrap(),
            );
        }
        hasher.finalize()
    })
}

/// Runs a cycle of the replication `volume`, and expects its point to equal the source.
#[track_caller]
fn expect_copy(source: &Agents, replica: &Agents, volume: &str) {
    let status = run(
        replica,
        &format!("replication sync {volume} --wait --timeout 100s"),
    );
    let point = status["recovery_point"]["name"].as_str().unwrap();
    assert_eq!(
        digest(replica, &format!("{volume}@{point}")),
        digest(source, volume)
    );
}

#[test]
fn the_manual_leads_through_a_drill_a_disaster_and_the_way_back() {
    let directory = folder();
    let mut sites = sites(directory.path(), true);
    run(&sites[0], "volume create db --size 4MiB --encrypt");
    run(&sites[0], "volume create db-log --size 4MiB --label tier=gold");
    run(&sites[0], "volume set db-log --max-iops 5000");
    write(&sites[0], "db", &[0, 7], 1);
    write(&sites[0], "db-log", &[3], 1);
    for volume in ["db", "db-log"] {
        run(
            &sites[0],
            &format!("volume attach {volume} --host nqn.2014-08.org.example:north-1"),
        );
    }
    let both = |agents: &Agents, suffix: &str| {
        ["db", "db-log"].map(|volume| digest(agents, &format!("{volume}{suffix}")))
    };
    let mut expected = both(&sites[0], "");
    let mut diverged = expected;

    let page = include_str!("../../../docs/operating/replication.md");
    let commands = Vec::from_iter(
        page.lines()
            .filter_map(|line| line.trim_start().split_once("$ weft ")),
    );
    assert_eq!(commands.len(), 29);
    for (prompt, line) in commands {
        match (prompt, line) {
            ("south", "replication promote db --force --yes") => {
                run(&sites[1], "replication pause db");
                write(&sites[0], "db", &[7], 2);
                diverged = both(&sites[0], "");
                sites[0].kill(0).unwrap();
                expect_refusal(&sites[1], "replication promote db", 4, "--force` goes to point-");
                expect_refusal(&sites[1], "replication promote db --force", 4, "needs --yes");
            }
            ("north", "volume detach db --host nqn.2014-08.org.example:north-1") => {
                sites[0].start(0).unwrap();
                sites[0]
                    .wait_until("north sees two primaries", |north| {
                        has_check(north, "replication_failing")
                    })
                    .unwrap();
                expect_refusal(&sites[0], "replication demote db", 4, "is attached");
            }
            ("south", "replication demote db") => {
                write(&sites[1], "db-log", &[4], 4);
                expected = both(&sites[1], "");
                expect_refusal(
                    &sites[0],
                    "replication promote db",
                    4,
                    "the other site is not demoted",
                );
            }
            ("north", "replication promote db") => {
                expect_refusal(
                    &sites[1],
                    "replication promote db",
                    4,
                    "the other site may be the primary",
                );
            }
            ("south", "replication delete db --force") => {
                // With a point of the new primary, south knows that there is a primary.
                run(&sites[1], "replication sync db --wait");
                expect_refusal(
                    &sites[1],
                    "replication promote db",
                    4,
                    "the other site is not demoted",
                );
                expect_refusal(&sites[1], "replication delete db", 4, "--force");
            }
            _ => {}
        }
        let agents = &sites[NAMES.iter().position(|name| *name == prompt).unwrap()];
        let output = agents
            .command(&Vec::from_iter(line.split(' ')))
            .current_dir(&directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{prompt}$ weft {line}: {output:?}");
        match (prompt, line) {
            ("south", "replication drill db") => {
                assert_eq!(both(agents, "-drill"), expected);
                expect_error(
                    agents,
                    &format!("volume attach db --host {HOSTNQN}"),
                    4,
                    &["not_allowed"],
                );
                let map = cluster_map(agents).unwrap();
                assert!(map.volume_named("db").unwrap().services.is_encrypted());
                let log = &map.volume_named("db-log").unwrap().services;
                assert_eq!((log.labels["tier"].as_str(), log.qos.max_iops), ("gold", 5000));
            }
            ("south", "replication promote db --force --yes") => {
                assert_eq!(both(agents, ""), expected);
                write(agents, "db", &[1], 3);
            }
            ("north", "replication sync db --wait") => {
                let status = run(agents, "replication status db");
                let (_, kept) = status["diverged"][0].as_str().unwrap().split_once('@').unwrap();
                assert_eq!(both(agents, &format!("@{kept}")), diverged);
            }
            ("north", "replication promote db") | ("south", "replication delete db --force") => {
                assert_eq!(both(agents, ""), expected);
            }
            _ => {}
        }
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn a_replica_follows_a_clone_through_trim_resize_revert_and_recoveries_of_both_sites() {
    let directory = folder();
    let mut sites = sites(directory.path(), false);
    let [north, south] = &sites;
    run(north, "volume create secret --size 4MiB --encrypt");
    expect_refusal(
        south,
        "replication create secret --peer north --every 1d",
        4,
        "only between secure clusters",
    );
    expect_refusal(
        south,
        "replication create v --peer west --every 1d",
        3,
        "[[peer]]",
    );
    run(north, "volume create base --size 8MiB --compression lz4");
    write(north, "base", &Vec::from_iter(0..40), 1);
    run(north, "snapshot create base@s");
    run(north, "volume clone base@s v");
    expect_refusal(
        south,
        "replication create v --peer north --every 10s",
        4,
        "1m to 7d",
    );
    expect_refusal(
        south,
        "replication create v base --peer north --every 1d --max-bandwidth 2048GiB/s",
        4,
        "bandwidth",
    );
    assert_eq!(run(south, "volume list").as_array().unwrap().len(), 0);
    run(south, "replication create v --peer north --every 1d");
    expect_copy(north, south, "v");
    assert_eq!(run(north, "volume show v")["info"]["replication"], "v");
    for line in ["volume rename v w", "volume rename w v"] {
        assert_says!(
            run(north, line)["warnings"][0].as_str().unwrap(),
            "keeps its name"
        );
    }

    run(north, "snapshot create v@early");
    run(north, "volume resize v --size 16MiB");
    write(north, "v", &[2, 100], 2);
    with_host(north, "v", async |device| {
        let range = LbaRange {
            start: chunk_start(10),
            count: 20 * CHUNK_BLOCKS,
        };
        device.deallocate(vec![range]).await.unwrap();
    });
    expect_copy(north, south, "v");
    run(north, "snapshot revert v@early");
    run(north, "volume flatten v --wait");
    expect_copy(north, south, "v");

    for site in [1, 0] {
        write(&sites[0], "v", &[5], 3 + site as u64);
        let agents = &mut sites[site];
        agents.kill(0).unwrap();
        fs::remove_dir_all(&agents.list[0].config.data_dir).unwrap();
        agents.start(0).unwrap();
        agents
            .wait_until("the site is recovered", |agents| {
                recover(agents, &["--yes"]).0 == 0
            })
            .unwrap();
        let point = |agents| run(agents, "replication status v")["recovery_point"].clone();
        sites[site]
            .wait_until("the point is confirmed", |_| !point(&sites[site]).is_null())
            .unwrap();
        expect_copy(&sites[0], &sites[1], "v");
    }

    let [north, south] = &sites;
    let point = run(north, "replication status v")["recovery_point"]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    expect_refusal(north, &format!("snapshot delete v@{point}"), 4, "copy everything");
    run(north, &format!("snapshot delete v@{point} --force"));
    with_host(north, "v", async |device| {
        device
            .deallocate(vec![LbaRange {
                start: chunk_start(0),
                count: CHUNK_BLOCKS,
            }])
            .await
            .unwrap();
    });
    expect_copy(north, south, "v");

    let last = digest(north, "v");
    run(north, "volume delete v --force");
    expect_refusal(south, "replication sync v --wait", 4, "has deleted its volume");
    assert!(has_check(south, "replication_failing"));
    let advice = Advice::of(Code::ReplicationFailing, south);
    let status = advice.run(south, "replication status", "").to_string();
    assert_says!(status, "has deleted its volume");
    run(south, "replication delete v --force");
    advice.expect_gone(south);
    assert_eq!(digest(south, "v"), last);
}

#[test]
fn a_full_copy_writes_only_the_blocks_that_differ_and_waits_for_a_source_in_doubt() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), false);
    run(north, "volume create v --size 8MiB");
    write(north, "v", &Vec::from_iter(0..32), 1);
    run(south, "replication create v --peer north --every 1d");
    expect_copy(north, south, "v");
    let point = || run(south, "replication status v")["recovery_point"]["name"].take();
    let first = point();
    run(
        south,
        &format!("snapshot hold v@{} test", first.as_str().unwrap()),
    );
    write(north, "v", &[7], 2);

    run(north, "volume set v --label in-doubt=recovery");
    expect_refusal(south, "replication sync v --wait", 4, "--unlabel in-doubt");
    assert_eq!(point(), first);
    run(north, "volume set v --unlabel in-doubt");
    run(south, "replication sync v --full --wait");
    expect_copy(north, south, "v");
    let changes = on_host(async {
        let client = Client::new(south.control_addresses()).unwrap();
        let [old, new] = [first, point()].map(|name| format!("v@{}", name.as_str().unwrap()));
        let old = client.contents(&old).await.unwrap();
        client
            .contents(&new)
            .await
            .unwrap()
            .changes(Some(&old), 0)
            .await
            .unwrap()
            .0
    });
    let written: u64 = changes.iter().map(|range| range.length).sum();
    let untouched = (8 << 20) - 32 * CHUNK_BLOCKS * 4096;
    assert!(written <= untouched + CHUNK_BLOCKS * 4096, "{changes:?}");
}

#[test]
fn a_read_that_meets_lost_data_shows_in_health_and_stops_a_planned_promotion() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), false);
    run(north, "volume create v --size 8MiB");
    write(north, "v", &Vec::from_iter(0..32), 1);
    run(south, "replication create v --peer north --every 1d");
    expect_copy(north, south, "v");
    // Otherwise a pass could find the damage before the read does.
    run(south, "scrub start v --wait");
    let drives = south.list[0].config.drives.iter();
    assert!(drives.map(|drive| damage_host_data(&drive.path)).sum::<usize>() > 0);
    run(south, "replication drill v");
    let image = directory.path().join("image");
    let exported = south.weft(&["volume", "export", "v-drill", image.to_str().unwrap()]);
    assert!(!exported.unwrap().status.success());
    south
        .wait_until("health shows the damage", |south| {
            has_check(south, "data_damaged")
        })
        .unwrap();
    run(south, "volume delete v-drill");

    expect_error(
        south,
        "replication promote v --force --yes",
        4,
        &["--two-primaries"],
    );
    run(north, "replication demote v");
    expect_refusal(south, "replication promote v", 4, "may have lost data");
    assert!(run(south, "replication status v")["damage"].is_string());
    run(north, "replication promote v --force --yes");
    let advice = Advice::of(Code::DataDamaged, south);
    advice.run(south, "replication sync", "--timeout 100s");
    advice.run(south, "scrub start", "");
    assert!(!has_check(south, "data_damaged"));
    advice.expect_gone(south);
    run(north, "replication demote v");
    let expected = digest(
        north,
        &format!(
            "v@{}",
            run(north, "replication status v")["recovery_point"]["name"]
                .as_str()
                .unwrap()
        ),
    );
    run(south, "replication promote v");
    assert_eq!(digest(south, "v"), expected);
}

#[test]
fn a_second_sites_credential_reads_the_points_of_its_volumes_and_nothing_else() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), true);
    for volume in ["shared", "private"] {
        run(north, &format!("volume create {volume} --size 4MiB"));
    }
    let file = directory.path().join("north.pem");
    run(
        north,
        &format!(
            "credential create south --role replication --volume shared --out {}",
            file.display()
        ),
    );
    expect_refusal(
        south,
        "replication create private --peer north --every 1d",
        3,
        "`private`",
    );
    run(
        south,
        "replication create shared --peer north --every 1d --wait --timeout 100s",
    );
    for line in [
        "volume delete shared --force",
        "snapshot create shared@s",
        "replication demote shared",
        "replication delete shared",
        "events",
        "status",
        &format!("volume attach shared --host {HOSTNQN}"),
    ] {
        expect_refusal(
            north,
            &format!("--credential {} {line}", file.display()),
            4,
            "access denied",
        );
    }
    let map = cluster_map(north).unwrap();
    let shared = map.volume_named("shared").unwrap();
    let (point, ..) = shared.services.points().next().unwrap();
    on_host(async {
        let identity = CredentialStore::open(Some(&file)).unwrap().identity();
        let client = Client::new(north.control_addresses())
            .unwrap()
            .with_identity(identity);
        let contents = client.cycle_contents(shared);
        assert!(
            contents
                .read(ByteRange {
                    offset: 0,
                    length: 4096
                })
                .await
                .unwrap_err()
                .is_denial()
        );
        assert!(contents.write(0, vec![1; 4096]).await.unwrap_err().is_denial());
        contents.list_point(None, point, 0).await.unwrap();
        // The connection outlasts the change of the credential.
        run(north, "credential set south --volume private");
        let started = std::time::Instant::now();
        while contents.list_point(None, point, 0).await.is_ok() {
            assert!(
                started.elapsed() < crate::common::IO_TIMEOUT,
                "the credential still reads the volume"
            );
        }
    });
}

#[test]
fn a_site_without_a_peer_learns_of_a_forced_promotion() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), false);
    run(north, "volume create v --size 8MiB");
    run(south, "replication create v --peer north --every 1d --wait");
    run(south, "replication promote v --force --two-primaries --yes");
    north
        .wait_until("north sees two primaries", |north| {
            has_check(north, "replication_failing")
        })
        .unwrap();
    run(north, "replication demote v");
    let problem = run(north, "replication status v")["problem"].to_string();
    assert!(!problem.contains("both sites"), "{problem}");
}

#[test]
fn a_site_that_denies_access_does_not_count_as_lost() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), true);
    run(north, "volume create v --size 8MiB");
    let file = directory.path().join("north.pem");
    run(
        north,
        &format!(
            "credential create south --role replication --volume v --out {}",
            file.display()
        ),
    );
    run(south, "replication create v --peer north --every 1d --wait");
    run(north, "credential revoke south");
    expect_refusal(
        south,
        "replication promote v --force --yes",
        4,
        "may still have the primary",
    );
    run(south, "replication promote v --force --two-primaries --yes");
}

#[test]
fn an_interrupted_creation_is_completed_only_as_it_was_begun() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), false);
    for name in ["a", "b"] {
        run(north, &format!("volume create {name} --size 8MiB --ec 2+1"));
    }
    let [theirs, own] = [north, south].map(|site| cluster_map(site).unwrap());
    let mut spec = weft_client::VolumeSpec::new("a", 8 << 20);
    spec.options.geometry = Some(weft_proto::band::Geometry { k: 1, m: 2 });
    let first = NewReplica {
        new: spec.resolve(&own).unwrap(),
        key: None,
        group: "g".to_owned(),
        lineage: theirs.volume_named("a").unwrap().lineage(),
        partner: theirs.as_site().unwrap().cluster,
        every_seconds: 3600,
    };
    on_host(async {
        let client = Client::new(south.control_addresses()).unwrap();
        let add = ReplicationCommand::Add(Box::new(first));
        client.propose_replication(add).await.unwrap();
    });
    let problem = run(south, "replication status g")["problem"].to_string();
    assert_says!(problem, "repeat `weft replication create`");
    let create = |rest: &str| format!("replication create --name g --peer north --every 1h {rest}");
    for rest in ["a b", "b --ec 1+2"] {
        expect_refusal(south, &create(rest), 4, "has created replica a");
    }
    run(south, &create("a b --ec 1+2 --wait"));
    assert_eq!(
        cluster_map(south)
            .unwrap()
            .replication_group("g")
            .unwrap()
            .members
            .len(),
        2
    );
}

#[test]
fn a_group_follows_its_selector_through_a_failover() {
    let directory = folder();
    let [north, south] = &sites(directory.path(), true);
    for (site, name, file) in [(north, "south", "north"), (south, "north", "south")] {
        let out = directory.path().join(format!("{file}.pem"));
        run(
            site,
            &format!(
                "credential create {name} --role replication -l app=shop --out {}",
                out.display()
            ),
        );
    }
    let create = "replication create -l app=shop --name shop --peer north --every 7d --wait";
    run(north, "volume create private --size 1MiB");
    expect_refusal(south, create, 4, "no volume with the labels app=shop");
    run(north, "volume create db --size 2MiB --label app=shop");
    run(south, create);
    run(north, "replication set shop --peer south");
    let sync = "replication sync shop --wait --timeout 100s";
    let members = |site| run(site, "replication status shop")["volumes"].clone();

    // A volume that is older than the group joins, and so does an encrypted one. A taken name stops neither.
    run(north, "volume set private --label app=shop");
    run(
        north,
        "volume create secret --size 2MiB --encrypt --label app=shop",
    );
    run(north, "volume create taken --size 1MiB --label app=shop");
    run(south, "volume create taken --size 1MiB");
    write(north, "secret", &[1], 1);
    expect_refusal(north, "replication demote shop", 4, "no replica yet");
    expect_refusal(south, sync, 4, "the selected volume taken has no replica");
    assert!(has_check(south, "replication_failing"));
    assert_eq!(members(south), serde_json::json!(["db", "private", "secret"]));
    run(south, "volume delete taken");
    write(north, "db", &[2], 2);
    run(south, sync);

    let last = digest(north, "db");
    run(north, "pool set default --trash 1d");
    run(north, "volume delete db --force");
    run(north, "volume set taken --unlabel app");
    run(south, sync);
    assert_eq!(members(south), serde_json::json!(["private", "secret"]));
    let copies = run(south, "volume list");
    let names = copies
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["info"]["name"].as_str().unwrap());
    let copies = Vec::from_iter(names.filter(|name| name.contains(".left-")));
    assert!(matches!(copies[..], [db, _] if db.starts_with("db.") && digest(south, db) == last));

    // A volume that returns from the trash joins again under its name.
    run(north, "trash restore db");
    write(north, "db", &[3], 3);
    expect_refusal(north, "replication demote shop", 4, "no replica yet");
    run(south, sync);
    // A volume that the credential hides is not taken for deleted.
    run(north, "credential set south --volume db");
    expect_refusal(south, sync, 4, "credential");
    assert_eq!(members(south), serde_json::json!(["private", "secret", "db"]));
    run(north, "credential set south -l app");
    run(south, sync);
    let last = digest(north, "db");

    // A volume that leaves just before the failover is not served in its old state.
    run(north, "volume set taken --label app=shop");
    run(south, sync);
    run(north, "volume set taken --unlabel app");
    run(north, "replication demote shop");
    run(south, "replication promote shop");
    expect_refusal(south, "volume show taken", 3, "not found");
    assert_eq!(
        digest(south, "secret"),
        digest(
            north,
            &format!(
                "secret@{}",
                run(south, "replication status shop")["recovery_point"]["name"]
                    .as_str()
                    .unwrap()
            )
        )
    );
    assert_eq!(digest(south, "db"), last);
    run(south, "volume create new --size 1MiB --label app=shop");
    run(north, sync);
    run(north, sync);
    assert_eq!(
        members(north),
        serde_json::json!(["private", "db", "secret", "new"])
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn agents_renew_a_peers_credential_and_leave_its_file_alone() {
    let directory = folder();
    let mut sites = sites(directory.path(), true);
    let file = directory.path().join("north.pem");
    run(&sites[0], "volume create db --size 1MiB");
    let create = "credential create south --role replication --volume db --lifetime 30s --out";
    let expires_at = run(&sites[0], &format!("{create} {}", file.display()))["expires_at"]
        .as_u64()
        .unwrap();
    let given = fs::read(&file).unwrap();
    sites[1].kill(0).unwrap();
    sites[1].start(0).unwrap();
    let has_expired = |_: &Agents| weft_client::unix_now() > expires_at + 1;
    sites[1]
        .wait_until("the file's certificate has expired", has_expired)
        .unwrap();
    run(&sites[1], "replication create db --peer north --every 1d --wait");
    assert_eq!(fs::read(&file).unwrap(), given);
}
