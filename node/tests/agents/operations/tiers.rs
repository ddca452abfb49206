//! Drive classes, a fast pool, a move between pools and the read cache.

use std::os::unix::fs::MetadataExt as _;

use serde_json::json;
use weft_node::local_cluster::Agents;
use weft_proto::media::Media;

use super::{eventually, expect, json, verify_data, write_data};
use crate::common::{
    CHUNK_BLOCKS, agents, attach, connect, expect_chunk, folder, metric, on_host, write_chunk,
};
use crate::recovery::{kill_all, lose_data_dir, recover, start_all, wait_for_catalogs};

/// Returns three servers with a drive of each of `media`. `configure` may change the configuration of each.
fn servers(
    directory: &std::path::Path,
    media: &[Media],
    configure: impl Fn(&mut weft_node::config::Config),
) -> Agents {
    let mut agents = agents(directory, 0, 192);
    agents.set_drives(media.len() as u32);
    agents.set_media(media);
    for _ in 0..3 {
        let index = agents.add().unwrap();
        agents.kill(index).unwrap();
        let config = &mut agents.list[index].config;
        configure(config);
        std::fs::write(
            config.data_dir.with_file_name("agent.toml"),
            toml::to_string(config).unwrap(),
        )
        .unwrap();
        agents.start(index).unwrap();
    }
    agents.form(3).unwrap();
    agents
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_writes_through_a_fast_pool_and_moves_to_rotating_drives_behind_a_read_cache() {
    let directory = folder();
    let agents = servers(
        directory.path(),
        &[Media::SCM, Media::LARGE_QLC, Media::HDD],
        |config| {
            let cache = config.data_dir.with_file_name("cache.img");
            weft_block::drive::create_file(&cache, 128 << 20).unwrap();
            config.engine.read_cache = Some(cache);
        },
    );
    expect(&agents, "drive list", 0, "64");
    expect(&agents, "pool create fast --class scm --ec 1+1", 0, "created");
    expect(&agents, "pool set default --fast-pool fast", 4, "must be faster");
    expect(&agents, "pool set default --class qlc", 0, "class qlc");
    eventually(&agents, "health", 1, "weft pool create NAME --class hdd");
    expect(
        &agents,
        "pool create disks --class hdd --ec 1+2 --fast-pool fast",
        4,
        "--allow-weaker-fast-pool",
    );
    expect(
        &agents,
        "pool create disks --class hdd --ec 2+1 --fast-pool fast",
        0,
        "created",
    );
    expect(
        &agents,
        "pool set default --fast-pool fast",
        0,
        "write through fast pool fast",
    );
    expect(&agents, "pool delete fast", 4, "--no-fast-pool");

    expect(&agents, "volume create v --size 64MiB", 0, "");
    let subnqn = attach(&agents, "v");
    write_data(&agents, &subnqn);
    expect(&agents, "snapshot create v before", 0, "");
    eventually(&agents, "status", 0, "hosts wrote 16");
    let shown = json(&agents, "volume show v");
    assert_eq!(
        [&shown["info"]["pool"], &shown["info"]["fast_pool"]],
        [&json!("default"), &json!("fast")]
    );

    expect(&agents, "pool set disks --no-fast-pool", 0, "no fast pool");
    expect(&agents, "volume set v --pool disks --wait", 0, "in pool disks");
    expect(&agents, "pool delete default", 0, "");
    verify_data(&agents, &attach(&agents, "v@before"));
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        for chunk in [5, 50, 5, 50] {
            expect_chunk(&device, chunk, 1).await;
        }
    });
    let hits = |agents: &Agents| {
        (0..3)
            .filter_map(|index| agents.metric(index, "weft_volume_read_cache_total", "hit"))
            .sum::<f64>()
    };
    agents
        .wait_until("the cache has served a read", |agents| hits(agents) > 0.0)
        .unwrap();
    verify_data(&agents, &subnqn);
}

#[test]
fn a_volume_operator_awaits_no_report_about_a_volume_with_a_fast_pool() {
    let directory = folder();
    let mut agents = agents(directory.path(), 0, 192);
    agents.set_secure(true);
    agents.set_drives(2);
    agents.set_media(&[Media::SCM, Media::LARGE_QLC]);
    (0..3).for_each(|_| drop(agents.add()));
    agents.form(3).unwrap();
    let credential = directory.path().join("tenant.pem").display().to_string();
    for line in [
        "pool create fast --class scm --ec 1+2",
        "pool set default --class qlc",
        "pool set default --fast-pool fast",
        "volume create v --size 64MiB",
        &format!("credential create tenant --role volume-operator --pool default --out {credential}"),
    ] {
        crate::common::run(&agents, line);
    }
    agents.wait_until_served("v").unwrap();
    assert_eq!(json(&agents, "volume show v")["info"]["fast_pool"], "fast");
    let is_settled = |agents: &Agents| {
        let status = json(agents, &format!("--credential {credential} status"));
        status["volumes"] == 1 && status["recovery"]["done"] == true
    };
    agents
        .wait_until("the operator awaits nothing", is_settled)
        .unwrap();
}

#[test]
#[ignore = ".ci/full soak: freed space waits for up to a minute"]
fn the_space_of_a_deleted_volume_is_deallocated() {
    let directory = folder();
    let agents = servers(directory.path(), &[Media::default()], |config| {
        config.drives[0].deallocate = Some(true)
    });
    let mapped_mib = |agents: &Agents| {
        let files = agents
            .list
            .iter()
            .map(|agent| std::fs::metadata(&agent.config.drives[0].path).unwrap());
        files.map(|file| file.blocks() / 2048).sum::<u64>()
    };
    let [kept, _] = ["kept", "deleted"].map(|name| {
        expect(&agents, &format!("volume create {name} --size 64MiB"), 0, "");
        let subnqn = attach(&agents, name);
        write_data(&agents, &subnqn);
        subnqn
    });
    let before = mapped_mib(&agents);
    expect(&agents, "volume delete deleted --force", 0, "");
    let data_mib = super::CHUNKS * CHUNK_BLOCKS / 256;
    agents
        .wait_until("the files have holes", |agents| {
            mapped_mib(agents) + data_mib * 3 / 2 <= before
        })
        .unwrap();
    assert!(metric(&agents, "weft_drive_deallocated_bytes_total") > 0.0);
    verify_data(&agents, &kept);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_fast_pool_that_has_lost_too_many_drives_is_bypassed() {
    let directory = folder();
    let agents = servers(directory.path(), &[Media::SCM, Media::LARGE_QLC], |_| ());
    expect(&agents, "pool create fast --class scm --ec 1+2", 0, "created");
    expect(&agents, "pool set default --class qlc", 0, "class qlc");
    expect(&agents, "pool set default --fast-pool fast", 0, "fast");
    expect(&agents, "volume create v --size 64MiB", 0, "");
    let subnqn = attach(&agents, "v");
    write_data(&agents, &subnqn);
    eventually(&agents, "health", 0, "may fail 1 server");

    std::fs::write(&agents.list[1].config.drives[0].path, []).unwrap();
    eventually(&agents, "health", 1, "fast_pool_down");
    agents
        .wait_until("the volume has no fast tier", |agents| {
            json(agents, "volume show v")["info"]["fast_pool"].is_null()
        })
        .unwrap();
    eventually(&agents, "volume show v", 0, "healthy");
    verify_data(&agents, &subnqn);
    write_data(&agents, &subnqn);
}

#[test]
#[ignore = ".ci/full slow"]
fn health_tells_why_a_drive_keeps_its_class() {
    let directory = folder();
    let mut agents = servers(directory.path(), &[Media::LARGE_QLC], |_| ());
    expect(&agents, "pool set default --class qlc", 0, "class qlc");
    expect(&agents, "volume create v --size 64MiB", 0, "");
    write_data(&agents, &attach(&agents, "v"));
    agents.kill(1).unwrap();
    let config = &mut agents.list[1].config;
    config.drives[0].class = weft_proto::band::DriveClass::Hdd;
    std::fs::write(
        config.data_dir.with_file_name("agent.toml"),
        toml::to_string(config).unwrap(),
    )
    .unwrap();
    agents.start(1).unwrap();
    weft_message::assert_says!(
        eventually(&agents, "health", 1, "drive_class_refused"),
        "pool default takes no drives of class hdd"
    );
}

#[test]
fn a_replacement_at_a_configured_path_gets_the_configured_class() {
    let directory = folder();
    let agents = servers(directory.path(), &[Media::LARGE_QLC], |_| ());
    let config = &agents.list[1].config;
    let path = &config.drives[0].path;
    let bytes = std::fs::metadata(path).unwrap().len();
    std::fs::remove_file(path).unwrap();
    eventually(&agents, "drive list", 0, "failed");
    std::fs::File::create(path).unwrap().set_len(bytes).unwrap();
    let add = format!(
        "drive add --agent {} --path {}",
        config.control_listen,
        path.display()
    );
    expect(&agents, &add, 0, "");
    let drives = agents.weft_ok(&["drive", "list"]).unwrap();
    assert!(!drives.contains("tlc"), "{drives}");
}

#[test]
#[ignore = ".ci/full slow"]
fn a_recovery_counts_the_missing_drives_of_the_pool_that_a_volume_leaves() {
    let directory = folder();
    let mut agents = servers(directory.path(), &[Media::default(), Media::LARGE_QLC], |_| ());
    expect(&agents, "pool set default --class tlc --ec 2+1", 0, "");
    expect(&agents, "pool create bulk --class qlc --ec 2+1", 0, "");
    expect(&agents, "volume create v --size 64MiB", 0, "");
    let subnqn = attach(&agents, "v");
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        for chunk in 0..512 {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
    expect(
        &agents,
        "cluster set --rebuild-min-rate 1MiB/s --rebuild-max-rate 1MiB/s",
        0,
        "",
    );
    expect(&agents, "volume set v --pool bulk", 0, "");
    eventually(&agents, "volume list", 0, "to move");
    agents.wait_until_served("v").unwrap();
    wait_for_catalogs(&agents, r#""moved":{"1":2}"#);
    kill_all(&mut agents);
    for node in 0..3 {
        lose_data_dir(&agents, node);
        let config = &mut agents.list[node].config;
        if node < 2 {
            config.drives.remove(0);
        }
        std::fs::write(
            config.data_dir.with_file_name("agent.toml"),
            toml::to_string(config).unwrap(),
        )
        .unwrap();
    }
    start_all(&mut agents);
    let (code, report) = recover(&agents, &["--yes"]);
    assert_eq!(
        (code, &report["volumes"][0]["result"]),
        (4, &json!("doubtful")),
        "{report}"
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn a_fast_pool_that_fails_under_load_restarts_no_agent_and_reopens_no_other_volume() {
    let directory = folder();
    let mut agents = servers(directory.path(), &[Media::SCM, Media::LARGE_QLC], |_| ());
    for line in [
        "cluster set --stall-timeout 20s",
        "pool set default --class qlc",
        "pool create fast --class scm --ec 1+2",
        "pool create bulk --class qlc --ec 2+1 --fast-pool fast",
        "volume create tiered --size 32MiB --pool bulk",
        "volume create plain --size 32MiB",
        "volume move tiered --to n1",
        "volume move plain --to n1",
    ] {
        expect(&agents, line, 0, "");
    }
    let subnqn = attach(&agents, "tiered");
    let epoch = crate::common::stored_volume(&agents, "plain").epoch;
    let before = super::incarnations(&agents);
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        write_chunk(&device, 0, 1).await.unwrap();
        agents.kill(2).unwrap();
        let mut chunk = 0;
        while chunk < 8 || !json(&agents, "volume show tiered")["info"]["fast_pool"].is_null() {
            chunk += 1;
            write_chunk(&device, chunk % 128, 1).await.unwrap();
        }
        for chunk in 0..=chunk.min(127) {
            expect_chunk(&device, chunk, 1).await;
        }
    });
    assert_eq!(super::incarnations(&agents)[..2], before[..2]);
    assert_eq!(crate::common::stored_volume(&agents, "plain").epoch, epoch);
}
