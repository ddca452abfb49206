//! What the command line, REST and the client have in common: their objects, and what a call reads.

use serde_json::{Value, json};
use weft_client::{Client, Scope, VolumeSpec};
use weft_node::config::ApiConfig;

use crate::common::{HOSTNQN, binary, folder, on_host, run};
use crate::http::{Http, cluster};

/// Removes the fields that are measured, and so may differ between two calls.
fn settled(mut object: Value) -> Value {
    for field in [
        "io",
        "written_bytes_per_day",
        "allocated_bytes",
        "stored_bytes",
        "logical_bytes",
    ] {
        if let Some(measured) = object.get_mut(field) {
            measured.take();
        }
    }
    object
}

#[test]
fn the_command_line_and_rest_give_the_same_objects() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let api = Http::new(&agents, 0);
    run(&agents, "volume create v --size 8MiB");
    agents.wait_until_served("v").unwrap();
    for (noun, name, beside) in [
        ("node", "n1", &["info", "live"][..]),
        ("drive", "n1-drive1", &["info"]),
        ("volume", "v", &["info", "salvage"]),
    ] {
        let shown = || run(&agents, &format!("{noun} show {name}"));
        let mut fields = Vec::from_iter(shown().as_object().unwrap().keys().cloned());
        fields.sort();
        assert_eq!(fields, beside);
        let is_same = |_: &_| settled(shown()["info"].take()) == settled(api.get(&format!("{noun}s/{name}")));
        agents
            .wait_until(&format!("the {noun} is the same"), is_same)
            .unwrap();
    }
    for noun in ["node", "drive", "pool", "volume"] {
        let is_same = |_: &_| {
            let listed = run(&agents, &format!("{noun} list"));
            let mut infos = Vec::from_iter(
                listed
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|one| settled(one["info"].clone())),
            );
            infos.sort_by_key(|info| info["name"].to_string());
            let items = api.get(&format!("{noun}s"))["items"].take();
            infos == Vec::from_iter(items.as_array().unwrap().iter().cloned().map(settled))
        };
        agents
            .wait_until(&format!("the lists of {noun}s are the same"), is_same)
            .unwrap();
    }
    run(&agents, "snapshot create v s");
    let (mut listed, mut item) = (
        run(&agents, "snapshot list v")[0].take(),
        api.get("volumes/v/snapshots/s"),
    );
    (listed["exclusive_bytes"], item["exclusive_bytes"]) = (Value::Null, Value::Null);
    assert_eq!((&listed, &item["disposable"]), (&item, &json!(false)));
}

#[test]
fn a_call_reads_only_the_volumes_that_it_touches() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    on_host(async {
        let client = Client::new(agents.control_addresses()).unwrap();
        for number in 0..12 {
            client
                .create_volume(&VolumeSpec::new(format!("v{number:02}"), 8 << 20))
                .await
                .unwrap();
        }
        client.create_snapshots(&["v03"], "s").await.unwrap();
        let spec = client.clone_spec("v03", Some("s"), "clone").await.unwrap();
        client.clone_volume("v03", "s", &spec).await.unwrap();
        let host = HOSTNQN.parse().unwrap();
        for name in ["v01", "v02", "v04"] {
            client.attach_host(name, &host).await.unwrap();
        }
        for (scope, expected) in [
            (Scope::named("v07"), &["v07"][..]),
            (Scope::named("missing"), &[]),
            (Scope::named("v03@s"), &["v03"]),
            (Scope::named("v03").and_clones(), &["v03", "clone"]),
            (Scope::named("clone"), &["v03", "clone"]),
            (Scope::default().and_snapshot("s"), &["v03"]),
            (Scope::default().and_host(&host), &["v01", "v02"]),
            (Scope::of_host(&host), &["v01", "v02", "v04"]),
        ] {
            let records = client.records(Some(&scope)).await.unwrap();
            assert_eq!(
                Vec::from_iter(records.iter().map(|record| &record.name)),
                expected,
                "{scope:?}"
            );
        }
        assert_eq!(client.pool("default").await.unwrap().volumes, 13);
        let page = client.volume_page(None, Some("v08".to_owned()), 2).await.unwrap();
        assert_eq!(
            Vec::from_iter(page.iter().map(|one| &one.info.name)),
            ["v09", "v10"]
        );
        assert!(page.iter().all(|one| one.info.health.is_some()));
    });
}

#[test]
fn a_clone_of_a_live_volume_gets_its_base_and_the_parity_of_its_pool() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let api = Http::new(&agents, 0);
    run(&agents, "volume create bare --size 8MiB --ec 1+0 --no-redundancy");
    run(&agents, "volume create safe --size 8MiB --ec 1+2");
    let clone = |status, name: &str, source: &str, mut body: Value| {
        body["name"] = name.into();
        body["clone_of"] = format!("{source}@for-{name}").into();
        body["take_snapshot"] = true.into();
        api.expect(status, "POST volumes", body)
    };
    for status in [201, 200] {
        assert_eq!(
            clone(status, "a", "bare", json!({ "pool_parity": true }))["ec"],
            "2+1"
        );
    }
    assert_eq!(clone(201, "b", "bare", json!({}))["ec"], "1+0");
    assert_eq!(
        clone(201, "c", "safe", json!({ "pool_parity": true }))["ec"],
        "1+2"
    );
    let named = json!({ "pool_parity": true, "ec": "1+0", "no_redundancy": true });
    assert_eq!(clone(201, "d", "bare", named)["ec"], "1+0");

    // A refusal deletes only the snapshot that the request has taken.
    run(&agents, "snapshot create safe for-kept");
    for name in ["kept", "refused"] {
        assert_eq!(
            clone(409, name, "safe", json!({ "ec": "8+2" }))["code"],
            "too_few_domains"
        );
    }
    assert_eq!(clone(409, "bare", "safe", json!({}))["code"], "differs");
    let snapshots = api.get("volumes/safe/snapshots")["items"].take();
    let names = Vec::from_iter(snapshots.as_array().unwrap().iter().map(|one| &one["name"]));
    assert_eq!(json!(names), json!(["for-c", "for-kept"]));
}

#[test]
fn a_support_bundle_is_complete_behind_a_silent_first_address() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut addresses = agents.control_addresses();
    addresses.insert(0, silent.local_addr().unwrap().to_string());
    let bundle = on_host(async { Client::new(addresses).unwrap().support_bundle().await }).unwrap();
    assert_eq!((bundle.agents.len(), bundle.missing), (3, [].into()));
}

#[test]
fn a_usage_error_does_not_repeat_very_long_input() {
    let long = "x".repeat(100_000);
    for arguments in [&["volume", "create", "v", "--size", &long][..], &[&long]] {
        let output = std::process::Command::new(binary())
            .args(arguments)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(
            (1..4000).contains(&output.stderr.len()),
            "{}",
            output.stderr.len()
        );
    }
}
