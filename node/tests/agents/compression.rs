//! Compression from the command line: defaults, changes, figures, clones and a killed cluster.

use std::fs;

use serde_json::Value;
use weft_node::local_cluster::Agents;

use crate::common::{cluster, expect_error, expect_refusal, folder, metric, run};
use crate::recovery::{kill_all, start_all};

fn info(agents: &Agents, name: &str) -> Value {
    run(agents, &format!("volume show {name}"))["info"].clone()
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_takes_its_pools_default_and_shows_what_it_saves() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 96);
    run(&agents, "volume create before --size 1MiB --ec 2+1");
    expect_refusal(&agents, "volume set before --compression gzip", 2, "lz4");
    expect_error(
        &agents,
        "volume set absent --compression lz4",
        3,
        &["not_found", "name=absent"],
    );
    run(&agents, "pool set default --compression zstd");
    run(
        &agents,
        "volume create plain --size 1MiB --ec 2+1 --compression off",
    );
    let differs = "volume create plain --size 1MiB --compression lz4 --if-not-exists";
    expect_refusal(&agents, differs, 4, "compression");

    let (image, exported) = (folder.path().join("image"), folder.path().join("exported"));
    let lines = (0..).flat_map(|line| format!("line {line} of a long and dull log file\n").into_bytes());
    let text: Vec<u8> = lines.take(8 << 20).collect();
    fs::write(&image, &text).unwrap();
    run(
        &agents,
        &format!("volume import {} log --ec 2+1", image.display()),
    );
    let saves = |agents: &Agents| {
        let log = info(agents, "log");
        let bytes = |field: &str| log[field].as_u64().unwrap_or(0);
        bytes("logical_bytes") >= 8 << 20 && (1 << 20..2 << 20).contains(&bytes("stored_bytes"))
    };
    agents.wait_until("the figures are reported", saves).unwrap();
    weft_message::assert_says!(agents.weft_ok(&["volume", "show", "log"]).unwrap(), "zstd; 8");
    let is_exported = |agents: &_| metric(agents, "weft_volume_logical_bytes") >= f64::from(8 << 20);
    agents.wait_until("the metric is exported", is_exported).unwrap();

    run(&agents, "volume set log --compression lz4");
    run(&agents, "snapshot create log s");
    run(&agents, "volume clone log@s copy");
    run(&agents, "volume flatten copy --wait");
    let codecs = ["before", "plain", "log", "copy"].map(|name| info(&agents, name)["compression"].clone());
    assert_eq!(codecs, ["off", "off", "lz4", "lz4"]);
    kill_all(&mut agents);
    start_all(&mut agents);
    for name in ["log", "copy"] {
        agents.wait_until_served(name).unwrap();
        let file = exported.with_extension(name);
        run(&agents, &format!("volume export {name} {}", file.display()));
        assert!(fs::read(&file).unwrap() == text, "{name}");
    }
    agents.wait_until("a successor knows the figures", saves).unwrap();
}
