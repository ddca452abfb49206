//! What the command line, REST and the client have in common: their objects, and what a call reads.

use serde_json::{Value, json};
use weft_client::{Client, Scope, VolumeSpec};
use weft_node::config::ApiConfig;

use crate::common::{folder, on_host, run};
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
        for (scope, expected) in [
            (Scope::named("v07"), &["v07"][..]),
            (Scope::named("missing"), &[]),
            (Scope::named("v03@s"), &["v03"]),
            (Scope::named("v03").and_clones(), &["v03", "clone"]),
            (Scope::named("clone"), &["v03", "clone"]),
            (Scope::default().and_snapshot("s"), &["v03"]),
        ] {
            let records = client.records(Some(&scope)).await.unwrap();
            assert_eq!(
                Vec::from_iter(records.iter().map(|record| &record.name)),
                expected,
                "{scope:?}"
            );
        }
        let page = client.volume_page(None, Some("v08".to_owned()), 2).await.unwrap();
        assert_eq!(
            Vec::from_iter(page.iter().map(|one| &one.info.name)),
            ["v09", "v10"]
        );
        assert!(page.iter().all(|one| one.info.health.is_some()));
    });
}
