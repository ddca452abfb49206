//! The filters of `examples/filters` on real agents.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use weft_health::Code;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::advice::Advice;
use crate::common::{
    agents, attach, binary, connect, expect_chunk, expect_refusal, folder, on_host, pattern, run, write_chunk,
};
use crate::recovery::has_check;

const KEY: [u8; 32] = *b"0123456789abcdefghijklmnopqrstuv";
const CHUNKS: u64 = 16;

fn with_filters() -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_weft")).with_file_name("examples/with_filters");
    assert!(
        program.exists(),
        "`cargo test --workspace` builds {}",
        program.display()
    );
    program
}

/// Returns three agents that have the filters, and the file of their key.
fn cluster(folder: &Path) -> (Agents, PathBuf) {
    let key_file = folder.join(weft_filter_sm4::key_id(&KEY));
    fs::write(&key_file, KEY).unwrap();
    let mut agents = agents(folder, 0, 128);
    agents.set_program(&with_filters());
    agents.set_variable("WEFT_SM4_KEYS", folder);
    for _ in 0..3 {
        agents.add().unwrap();
    }
    // The command line needs no filters.
    agents.set_program(&binary());
    agents.form(3).unwrap();
    run(&agents, "pool set default --ec 2+1");
    let is_everywhere = |agents: &Agents| run(agents, "filter list")[1]["missing_on"] == json!([]);
    agents
        .wait_until("all nodes have the filters", is_everywhere)
        .unwrap();
    (agents, key_file)
}

fn sm4() -> String {
    format!("sm4:key={}", weft_filter_sm4::key_id(&KEY))
}

fn write(agents: &Agents, subnqn: &Nqn, chunks: u64, round: u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..chunks {
            write_chunk(&device, chunk, round).await.unwrap();
        }
    });
}

fn expect(agents: &Agents, subnqn: &Nqn, round: impl Fn(u64) -> u64) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, round(chunk)).await;
        }
    });
}

fn drives_have(agents: &Agents, text: &[u8]) -> bool {
    let mut drives = agents.list.iter().flat_map(|agent| &agent.config.drives);
    drives.any(|drive| memchr::memmem::find(&fs::read(&drive.path).unwrap(), text).is_some())
}

#[test]
#[ignore = ".ci/full slow"]
fn filters_stay_with_a_volume_through_a_takeover_a_clone_and_a_restore() {
    let folder = folder();
    let (mut agents, _) = cluster(folder.path());
    for (filter, code, text) in [
        ("nope", 4, "no node has filter nope; their filters: heatmap, sm4"),
        ("heatmap:region-mib=0", 4, "use 1 to 1048576"),
        ("sm4:key=0000000000000000", 4, "cannot read the key"),
        ("heatmap:size", 2, "has no value"),
    ] {
        expect_refusal(
            &agents,
            &format!("volume create v --size 16MiB --filter {filter}"),
            code,
            text,
        );
    }
    run(
        &agents,
        &format!(
            "volume create v --size 16MiB --filter heatmap:region-mib=1 --filter {}",
            sm4()
        ),
    );
    let volume = attach(&agents, "v");
    write(&agents, &volume, CHUNKS, 1);
    let hottest = &run(&agents, "filter show v")[0]["status"][0];
    assert_eq!(
        *hottest,
        json!({ "name": "0 to 1 MiB", "value": "0 blocks read, 256 written" })
    );
    run(&agents, "snapshot create v s");
    let owner = agents.owner("v").unwrap();
    agents.kill(owner).unwrap();
    expect(&agents, &volume, |_| 1);
    agents.set_program(&with_filters());
    agents.start(owner).unwrap();
    agents.wait_for_drives(3).unwrap();
    expect(&agents, &attach(&agents, "v@s"), |_| 1);

    run(&agents, "volume clone v@s c");
    let clone = attach(&agents, "c");
    write(&agents, &clone, 2, 2);
    let round = |chunk| if chunk < 2 { 2 } else { 1 };
    expect(&agents, &clone, round);
    run(&agents, "volume flatten c --wait");
    expect(&agents, &clone, round);

    let place = format!("-r {}", folder.path().join("repository").display());
    run(&agents, &format!("backup create c {place}"));
    run(&agents, &format!("backup restore c r {place}"));
    assert_eq!(
        run(&agents, "volume show r")["info"]["filters"],
        json!(["heatmap:region-mib=1", sm4()])
    );
    expect(&agents, &attach(&agents, "r"), round);
    let plaintext = &pattern(5, 1)[..64];
    assert!(!drives_have(&agents, plaintext));
    run(&agents, &format!("backup restore c plain {place} --no-filters"));
    expect(&agents, &attach(&agents, "plain"), round);
    assert!(drives_have(&agents, plaintext));
}

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_is_never_served_without_its_filters() {
    let folder = folder();
    let (mut agents, key_file) = cluster(folder.path());
    run(
        &agents,
        &format!("volume create v --size 16MiB --filter {}", sm4()),
    );
    let volume = attach(&agents, "v");
    write(&agents, &volume, CHUNKS, 1);
    let restart = |agents: &mut Agents, index: usize| {
        agents.kill(index).unwrap();
        agents.start(index).unwrap();
        agents.wait_for_drives(3).unwrap();
    };
    let wait_for_error = |agents: &Agents, text: &str| {
        let is_named = |agents: &Agents| {
            String::from_utf8_lossy(&agents.weft(&["health"]).unwrap().stdout).contains(text)
        };
        agents.wait_until(text, is_named).unwrap();
        // The volume may be moving to a node that has the filter's program.
        let is_waiting = |agents: &Agents| {
            has_check(agents, "filter_failed")
                && run(agents, "volume show v")["info"]["state"] == "waiting_for_filter"
        };
        agents
            .wait_until("the volume waits for its filter", is_waiting)
            .unwrap();
    };

    // Two nodes get the plain program, so only the third can own the volume.
    for index in [0, 1] {
        restart(&mut agents, index);
    }
    agents
        .wait_until("n3 owns it", |agents| {
            agents.owner("v").is_ok_and(|owner| owner == 2)
        })
        .unwrap();
    expect(&agents, &volume, |_| 1);
    agents
        .wait_until("health warns", |agents| has_check(agents, "filter_missing"))
        .unwrap();
    expect_refusal(
        &agents,
        "volume move v --to n1",
        4,
        "node n1 lacks filter sm4 version 1",
    );
    let keeps_n3 = |agents: &Agents| {
        let verdict = agents.weft(&["node", "ok-to-stop", "n3"]).unwrap();
        let said = [verdict.stdout, verdict.stderr].concat();
        !verdict.status.success() && String::from_utf8_lossy(&said).contains("volume v needs filter sm4")
    };
    agents
        .wait_until("the filter keeps n3 running", keeps_n3)
        .unwrap();

    restart(&mut agents, 2);
    wait_for_error(&agents, "the agent's program lacks filter sm4 version 1");
    let advice = Advice::of(Code::FilterFailed, &agents);
    advice.run(&agents, "filter list", "");

    fs::remove_file(&key_file).unwrap();
    agents.set_program(&with_filters());
    let other = (agents.owner("v").unwrap() + 1) % 3;
    restart(&mut agents, other);
    wait_for_error(&agents, "filter sm4: cannot read the key");
    expect_refusal(
        &agents,
        &format!("volume move v --to n{}", other + 1),
        4,
        "cannot read the key",
    );
    expect_refusal(&agents, "filter show v", 4, "volume v is not served");
    fs::write(&key_file, KEY).unwrap();
    advice.expect_gone(&agents);
    expect(&agents, &volume, |_| 1);
}
