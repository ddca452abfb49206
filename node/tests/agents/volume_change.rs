//! Every front end changes all the settings of a request, or none.

use std::path::Path;

use serde_json::{Value, json};
use tonic::Code;
use weft_csi::proto::ModifyRequest;
use weft_node::config::ApiConfig;
use weft_node::local_cluster::Agents;

use crate::common::{expect_error, expect_refusal, folder, on_host, run};
use crate::csi::{Driver, code, map, new_volume};
use crate::http::{Http, cluster};

#[track_caller]
fn expect_settings(agents: &Agents, volume: &str, mib: u64, compression: &str, weight: u32) {
    let info = &run(agents, &format!("volume show {volume}"))["info"];
    assert_eq!(info["size_bytes"], mib << 20);
    assert_eq!(info["compression"], compression);
    assert_eq!(info["qos"]["weight"], weight);
}

#[test]
#[ignore = ".ci/full slow"]
fn one_bad_field_changes_nothing_and_a_good_request_changes_all() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, true, ApiConfig::default());
    let admin = Http::new(&agents, 0).with_token(&run(&agents, "credential token")["token"]);
    for name in ["cli", "rest", "operator", "redfish", "csi"] {
        run(&agents, &format!("volume create {name} --size 8MiB"));
    }
    run(&agents, "pool create other --ec 2+1");
    run(&agents, "volume create taken --size 8MiB --pool other");

    command_line(&agents);
    rest(&agents, &admin, "rest");
    // The operator cannot see the volume `taken`.
    let operator = json!({ "name": "operator", "role": "volume-operator", "pools": ["default"] });
    rest(&agents, &sign_in(&agents, &admin, operator), "operator");
    let reader = sign_in(&agents, &admin, json!({ "name": "reader", "role": "read-only" }));
    reader.expect(403, "PATCH volumes/cli", json!({ "weight": 9, "name": "taken" }));
    // The denial precedes the advice to change the nodes' keys.
    reader.expect(403, "POST keys/rotate", json!({}));
    redfish(&agents, &admin);
    on_host(csi(&agents, folder.path()));
    pool(&agents, &admin);
    on_host(renamed_meanwhile(&agents));
}

async fn renamed_meanwhile(agents: &Agents) {
    let client = weft_client::Client::new(agents.control_addresses())
        .unwrap()
        .with_identity(agents.identity());
    let changed = client.change_volume("taken", &Default::default()).await.unwrap();
    run(agents, "volume rename taken former");
    run(agents, "volume create taken --size 8MiB");
    assert_eq!(client.volume_after(&changed).await.unwrap().info.name, "former");
}

fn sign_in(agents: &Agents, admin: &Http, credential: Value) -> Http {
    let api = admin.with_token(&admin.expect(200, "POST credentials", credential)["token"]);
    agents
        .wait_until("the agent knows the credential", |_| {
            api.call("GET volumes", &Value::Null).status == 200
        })
        .unwrap();
    api
}

fn command_line(agents: &Agents) {
    let set = "volume set cli --weight 7 --compression lz4 --unpin --ec";
    expect_error(
        agents,
        &format!("{set} 8+2"),
        4,
        &["too_few_domains", "needed=10"],
    );
    expect_settings(agents, "cli", 8, "off", 100);
    let qos = json!({ "max_iops": 0, "max_bytes_per_second": 0, "burst_ms": 100, "weight": 7 });
    let printed = json!({
        "volume": "cli", "ec": "1+1", "previous_ec": "2+1", "unpinned_from": null, "qos": qos,
        "compression": "lz4",
    });
    assert_eq!(run(agents, &format!("{set} 1+1")), printed);
    expect_settings(agents, "cli", 8, "lz4", 7);
    agents
        .wait_until("the volume has the new erasure code", |agents| {
            run(agents, "volume show cli")["info"]["ec"] == "1+1"
        })
        .unwrap();
}

fn rest(agents: &Agents, api: &Http, volume: &str) {
    let patch = format!("PATCH volumes/{volume}");
    let renamed = format!("{volume}-renamed");
    let good = json!({ "name": renamed, "size_bytes": 16 << 20, "compression": "zstd", "weight": 7 });
    for (field, value) in [("name", json!("taken")), ("size_bytes", json!(1 << 20))] {
        let mut bad = good.clone();
        bad[field] = value;
        api.expect(409, &patch, bad);
        expect_settings(agents, volume, 8, "off", 100);
    }
    api.expect(200, &patch, good);
    expect_settings(agents, &renamed, 16, "zstd", 7);
}

fn redfish(agents: &Agents, api: &Http) {
    let patch = "PATCH /redfish/v1/Storage/Weft/Volumes/redfish";
    api.expect(
        409,
        patch,
        json!({ "CapacityBytes": 1 << 20, "Compressed": true }),
    );
    expect_settings(agents, "redfish", 8, "off", 100);
    api.expect(
        200,
        patch,
        json!({ "CapacityBytes": 16 << 20, "Compressed": true }),
    );
    expect_settings(agents, "redfish", 16, "lz4", 100);
}

async fn csi(agents: &Agents, directory: &Path) {
    let driver = Driver::start(agents, directory, "worker");
    let mut controller = driver.controller();
    let modify = |weight| ModifyRequest {
        volume_id: "csi".into(),
        mutable_parameters: map(&[("compression", "lz4"), ("weight", weight)]),
    };
    assert_eq!(
        code(controller.controller_modify_volume(modify("0")).await),
        Code::InvalidArgument
    );
    expect_settings(agents, "csi", 8, "off", 100);
    controller.controller_modify_volume(modify("7")).await.unwrap();
    expect_settings(agents, "csi", 8, "lz4", 7);

    agents.wait_until_served("csi").unwrap();
    let mut clone = new_volume("clone", 8, "csi");
    clone.parameters = map(&[("ec", "8+2"), ("weight", "9")]);
    assert_eq!(
        code(controller.create_volume(clone.clone()).await),
        Code::ResourceExhausted
    );
    expect_error(agents, "volume show clone", 3, &["not_found"]);
    assert_eq!(run(agents, "volume show csi")["info"]["snapshots"], 0);
    clone.parameters.remove("ec");
    controller.create_volume(clone).await.unwrap();
    expect_settings(agents, "clone", 8, "lz4", 9);
}

fn pool(agents: &Agents, api: &Http) {
    let before = api.get("pools/other");
    let set = "pool set other --ec 1+1 --compression lz4 --trash";
    expect_refusal(agents, &format!("{set} 400d"), 4, "366d");
    api.expect(
        409,
        "PATCH pools/other",
        json!({ "trash_seconds": 60, "ec": "2+0" }),
    );
    assert_eq!(api.get("pools/other"), before);
    run(agents, &format!("{set} 1h"));
    let after = api.get("pools/other");
    assert_eq!(after["ec"], "1+1");
    assert_eq!(after["compression"], "lz4");
    assert_eq!(after["trash_seconds"], 3600);
}
