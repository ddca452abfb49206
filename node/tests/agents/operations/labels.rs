//! Labels, and the commands that select by them.

use serde_json::{Value, json};

use crate::common::{cluster, expect_refusal, folder, run};

fn field(list: &Value, name: &str) -> Vec<Value> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|item| item.get("info").unwrap_or(item)[name].clone())
        .collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn labels_select_volumes_for_lists_groups_and_schedules_also_after_a_restart() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 512);
    run(
        &agents,
        "volume create data --size 8MiB --ec 2+1 --label app=db,tier=gold",
    );
    run(
        &agents,
        "volume create log --size 8MiB --ec 2+1 --label app=db --label old=1",
    );
    let changed = run(&agents, "volume set log --unlabel old --label tier=test");
    assert_eq!(changed["labels"], json!({ "app": "db", "tier": "test" }));
    expect_refusal(
        &agents,
        "volume set log --label a;b=c",
        2,
        "is not the key of a label",
    );
    expect_refusal(
        &agents,
        "snapshot group s -l app=web",
        3,
        "no volume matches app=web",
    );
    assert_eq!(
        field(&run(&agents, "snapshot group s -l app=db"), "volume"),
        ["data", "log"]
    );
    run(
        &agents,
        "snapshot schedule set -l tier=gold --every 366d --keep 1",
    );
    expect_refusal(
        &agents,
        "snapshot schedule remove data --every 366d",
        4,
        "from the selector tier=gold",
    );
    run(&agents, "volume clone log@s copy --label tier=gold");
    for index in 0..3 {
        agents.kill(index).unwrap();
    }
    for index in 0..3 {
        agents.start(index).unwrap();
    }
    agents.wait_until_served("copy").unwrap();
    assert_eq!(
        field(&run(&agents, "volume list -l app,tier!=gold"), "name"),
        ["log"]
    );
    let scheduled = |agents: &_| {
        let mut all = run(agents, "snapshot list");
        all.as_array_mut()
            .unwrap()
            .retain(|snapshot| snapshot["schedule_seconds"].is_u64());
        field(&all, "volume")
    };
    agents
        .wait_until("the selected volumes have snapshots", |agents| {
            scheduled(agents) == ["data", "copy"]
        })
        .unwrap();
}
