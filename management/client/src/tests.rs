//! Tests across modules that need no cluster: results built from a map, their released JSON, and argument checks.

mod healing;
mod info;
mod volume_change;

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::FutureExt as _;
use serde::Serialize;
use serde_json::{Value, json};
use weft_health::ClusterHealth;
use weft_metadata::Status;
use weft_metadata::VolumeCounts;
use weft_proto::band::{BandPurpose, Geometry};
use weft_proto::id::{DriveId, NodeId, PoolId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::command::Refusal;
use weft_state::map::DomainLevel;

use super::*;
use crate::owners::Owners;

const CLUSTER: &str = "01010101-0101-0101-0101-010101010101";
const HOST: &str = "nqn.2014-08.org.example:host";
const SUBNQN: &str = "nqn.2026-11.io.weft:01010101-0101-0101-0101-010101010101:volume:v";

fn to_json(value: impl Serialize) -> Value {
    serde_json::to_value(value).unwrap()
}

/// Returns the fields that `value` has beside `info`.
fn beside_info(value: impl Serialize) -> Value {
    let mut value = to_json(value);
    value.as_object_mut().unwrap().remove("info").unwrap();
    value
}

/// Node `a` is down and has the only drive. Node `b` is up and serves the volume `v`.
pub(crate) fn map() -> ClusterMap {
    let node = |id: u32, name: &str, nvme: &str, state: &str| {
        json!({
            "id": id, "name": name, "rack": null, "control_address": "127.0.0.1:1", "nvme_address": nvme,
            "state": state, "incarnation": id,
        })
    };
    let (key, uuid) = ([0_u8; 32], [0_u8; 16]);
    let cluster = json!({
        "id": CLUSTER, "name": "test", "authentication_key": key, "fencing_host_id": CLUSTER, "fencing_key": 1,
        "settings": {},
    });
    let drive = json!({
        "id": 1, "uuid": CLUSTER, "name": "a-1", "home": { "Node": 1 }, "class": "tlc", "start_mib": 1, "end_mib": 3,
        "state": "Online", "registrants_max": 8, "registrations": { "1": "Fenced", "2": "Registered" },
    });
    let pool = json!({
        "id": 1, "name": "default", "geometry": { "k": 4, "m": 2 }, "domain": "node", "classes": ["tlc"],
        "tight": false,
    });
    let volume = json!({
        "id": 1, "name": "v", "pool": 1, "size_bytes": 1 << 20, "block_bytes": 4096, "geometry": { "k": 1, "m": 1 },
        "uuid": uuid, "subnqn": SUBNQN, "allowed_hosts": [HOST], "presentation": "All", "layer": 1, "epoch": 1,
        "phase": { "Serving": { "owner": { "epoch": 1, "node": 2, "incarnation": 2 } } },
        "preferred": null, "move_to": null,
    });
    let nodes = json!({ "1": node(1, "a", "127.0.0.1:4421", "Down"), "2": node(2, "b", "[::1]:4422", "Up") });
    let map = json!({
        "version": 1, "cluster": cluster, "nodes": nodes, "incarnations": {}, "drives": { "1": drive },
        "pools": { "1": pool }, "volumes": { "1": volume },
    });
    serde_json::from_value(map).unwrap()
}

fn status() -> Status {
    let space = json!({
        "capacity_mib": 8, "reach_mib": 8, "free_mib": 4, "free_reach_mib": 2, "quarantined_mib": 1, "domains": 3,
        "rebuild_reserve_mib": 0, "internal_reserve_mib": 1, "geometry": { "k": 4, "m": 2 },
    });
    let usage = json!({ "capacity_mib": 2, "allocated_mib": 1, "quarantined_mib": 0 });
    let status = json!({
        "leader": 2, "voters": [1, 2], "learners": [], "drives": { "1": usage }, "pools": { "1": space },
    });
    serde_json::from_value(status).unwrap()
}

/// An assessment with `volume` as the status of `v`.
fn health(volume: Value) -> ClusterHealth {
    serde_json::from_value(json!({ "status": "ok", "volumes": { "1": volume } })).unwrap()
}

/// Node `b`, which reports `volume` for `v`, or does not reply.
fn owner(volume: Option<Value>) -> Owners {
    let state =
        |volume| serde_json::from_value(json!({ "volumes": { VolumeId(1).to_string(): volume } })).unwrap();
    Owners {
        agents: BTreeMap::from([(NodeId(2), volume.map(state))]),
    }
}

#[test]
fn status_has_the_released_json() {
    let status = status();
    let space = &status.pools[&PoolId(1)];
    let shown = ClusterStatus::new(&map(), &status, &Owners::default(), &health(json!({})));
    let too_few_domains = shown.pools[0].too_few_domains.as_ref().unwrap();
    weft_message::assert_says!(
        too_few_domains,
        "^a 4+2 volume needs 6 servers with drives, and there are 1: add some$"
    );
    let pool = json!({
        "name": "default", "ec": "4+2", "domain": "node", "domains": 3, "domains_needed": 6, "raw_bytes": 8 << 20,
        "free_bytes": 4 << 20, "free_in_reach_bytes": 2 << 20, "quarantined_bytes": 1 << 20,
        "guaranteed_bytes": 0, "full_in_seconds": null, "growth_bytes_per_day": null,
        "free_for_hosts_bytes": (space.available_mib(BandPurpose::User) << 20) / 6 * 4,
        "stored_bytes": null, "capacity_ec": "4+2",
        "reserved_bytes": space.reserve_mib() << 20, "usable_bytes": space.usable_bytes(),
        "outage_bytes": null, "worst_outage_bytes": null, "quota_bytes": null, "rebuild_room_bytes": null,
        "too_few_domains": too_few_domains,
    });
    assert_eq!(
        to_json(&shown),
        json!({
            "cluster": CLUSTER, "name": "test", "leader": "b", "voters": ["a", "b"], "nodes": 2, "nodes_up": 1,
            "nodes_down": ["a"], "drives": 1, "drives_online": 0, "drives_down": ["a-1"], "volumes": 1,
            "volumes_waiting": ["v"], "pools": [pool],
            "status": "ok", "checks": [], "volumes_by_health": { "healthy": 1 }, "io": null, "recovery": shown.recovery,
        })
    );
}

#[test]
fn the_host_list_has_the_released_json() {
    let map = map();
    assert_eq!(
        to_json(host::host_access(&map)),
        json!([{ "host": HOST, "volumes": ["v"], "proof": "none", "from": [] }])
    );
}

#[test]
fn no_stored_struct_is_in_the_json() {
    let map = map();
    let (node, drive, pool) = (
        &map.nodes[&NodeId(2)],
        &map.drives[&DriveId(1)],
        &map.pools[&PoolId(1)],
    );
    let summary = NodeSummary::new(&map, &VolumeCounts::of(map.volumes.values()), node);
    assert_eq!((summary.drives, summary.volumes), (0, 1));
    assert_eq!(beside_info(summary), json!({}));
    assert_eq!(
        beside_info(NodeDetails::new(&map, node, None)),
        json!({ "live": null })
    );
    let details = DriveDetails::new(&map, &status(), drive);
    assert_eq!(details.info.registered_nodes, ["b"]);
    assert_eq!(beside_info(details), json!({}));
    assert_eq!(beside_info(DriveSummary::new(&map, &status(), drive)), json!({}));
    let summary = PoolSummary::new(&map, &VolumeCounts::of(map.volumes.values()), pool);
    assert_eq!(summary.volumes, 1);
    assert_eq!(beside_info(summary), json!({}));
}

#[test]
fn a_volume_waits_only_if_its_owner_is_down_or_it_lacks_a_lease_or_shards() {
    let map = map();
    let volume = &map.volumes[&VolumeId(1)];
    let details =
        |owners| VolumeDetails::new(&map, volume, &owners, &health(json!({ "failures_to_spare": 1 })));
    assert_eq!(details(Owners::default()).state, VolumeState::WaitingForDrives);
    assert_eq!(details(owner(None)).state, VolumeState::Serving);
    assert_eq!(
        details(owner(Some(json!({ "leased": true })))).state,
        VolumeState::Serving
    );
    let lost = VolumeDetails::new(&map, volume, &owner(None), &health(json!({ "health": "lost" })));
    assert_eq!(lost.state, VolumeState::WaitingForDrives);
    let unleased = details(owner(Some(json!({ "leased": false, "live_bytes": 7 }))));
    assert_eq!(
        (unleased.state, unleased.live_bytes),
        (VolumeState::WaitingForDrives, Some(7))
    );
    assert_eq!(beside_info(unleased), json!({ "salvage": { "loss": null } }));
}

#[test]
fn connect_lines_start_with_the_owner() {
    let map = map();
    assert_eq!(
        connect_lines(&map, &map.volumes[&VolumeId(1)]),
        [
            format!("nvme connect -t tcp -a ::1 -s 4422 -n {SUBNQN} -k 5 -c 2 -l -1 -g -G"),
            format!("nvme connect -t tcp -a 127.0.0.1 -s 4421 -n {SUBNQN} -k 5 -c 2 -l -1 -g -G"),
        ]
    );
}

#[test]
fn a_host_that_was_stored_with_control_characters_can_be_named() {
    let mut volume = map().volumes[&VolumeId(1)].clone();
    let stored = ["nqn.a", "nqn.a\r", "nqn.b ", "nqn.c\x1b[2J"];
    volume.allowed_hosts = stored.map(|host| host.parse().unwrap()).into();
    for (typed, index) in [
        ("nqn.a", 0),
        (" nqn.a\n", 0),
        ("nqn.a\r", 1),
        (r"nqn.a\r", 1),
        ("nqn.b", 2),
        (r"nqn.b\u{20}", 2),
        (r"nqn.c\u{1b}[2J", 3),
    ] {
        let found = host::allowed_host(&volume, typed);
        assert_eq!(found.map(Nqn::as_str), Some(stored[index]), "{typed:?}");
    }
    assert_eq!(host::allowed_host(&volume, "nqn.c"), None);
}

#[test]
fn a_guest_keeps_the_nqn_of_the_first_name_of_its_volume() {
    let (cluster, mut volume) = (CLUSTER.parse().unwrap(), map().volumes[&VolumeId(1)].clone());
    volume.name = "renamed".into();
    for subnqn in [SUBNQN.to_owned(), format!("{SUBNQN}:0123456789abcdef")] {
        volume.subnqn = subnqn.parse().unwrap();
        assert_eq!(
            view::guest_nqn_of(cluster, &volume),
            view::guest_nqn(cluster, "v")
        );
    }
}

#[test]
fn refusals_use_names_and_fall_back_to_ids() {
    let refusal = Refusal::NodeIsDown(NodeId(1));
    weft_message::assert_says!(refusal::to_error(&refusal, &map()).message(), "^node a is down$");
    weft_message::assert_says!(
        refusal::to_error(&refusal, &ClusterMap::default()).message(),
        "^node n1 is down$"
    );
}

#[test]
fn a_volume_spec_is_checked_and_resolved_against_the_map() {
    let map = map();
    let new = VolumeSpec::new("v", 1 << 20).resolve(&map).unwrap();
    assert_eq!(
        (new.pool, new.subnqn.as_str(), new.block_bytes),
        (PoolId(1), SUBNQN, 4096)
    );
    let rejected = |change: fn(&mut VolumeSpec)| {
        let mut spec = VolumeSpec::new("v", 1 << 20);
        change(&mut spec);
        spec.resolve(&map).unwrap_err().kind()
    };
    assert_eq!(rejected(|spec| spec.name = "x".repeat(300)), ErrorKind::Invalid);
    assert_eq!(
        rejected(|spec| spec.options.size_bytes = Some(4096)),
        ErrorKind::Invalid
    );
    assert_eq!(
        rejected(|spec| spec.options.block_bytes = Some(0)),
        ErrorKind::Invalid
    );
    assert_eq!(
        rejected(|spec| spec.options.geometry = Some(Geometry { k: 0, m: 0 })),
        ErrorKind::Invalid
    );
    assert_eq!(
        rejected(|spec| spec.options.pool = Some("other".into())),
        ErrorKind::NotFound
    );
}

/// There is no runtime here, so an operation that reached the network would panic.
#[test]
fn malformed_arguments_are_rejected_before_any_request() {
    fn rejects<T: std::fmt::Debug>(operation: impl Future<Output = Result<T>>) {
        assert_eq!(
            operation.now_or_never().unwrap().unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
    assert!(Client::new(Vec::<String>::new()).is_err() && Client::new(["127.0.0.1"]).is_err());
    let client = Client::new(["127.0.0.1:1"]).unwrap();
    rejects(client.init("127.0.0.1", InitSpec::new("name")));
    rejects(client.init("127.0.0.1:1", InitSpec::new("a name")));
    rejects(client.init(
        "127.0.0.1:1",
        InitSpec {
            voters: Some(2),
            ..InitSpec::new("name")
        },
    ));
    rejects(client.join("127.0.0.1", false));
    rejects(client.create_pool(&PoolSpec::new("p", Geometry { k: 17, m: 1 })));
    rejects(client.rename_volume("v", "a:b"));
    rejects(client.resize_volume("v", 0));
    for (m, no_redundancy) in [(0, false), (1, true)] {
        let change = VolumeChange {
            geometry: Some(Geometry { k: 2, m }),
            no_redundancy,
            ..VolumeChange::default()
        };
        rejects(client.change_volume("v", &change));
    }
    rejects(client.set_pool_geometry("p", Geometry { k: 2, m: 0 }));
    rejects(client.start_maintenance("n", MAINTENANCE_MAX * 2, false));
    rejects(client.remove_drive_to_erase("d", Some(Path::new("relative"))));
    rejects(client.events(&EventQuery::latest(0)));
    rejects(client.change_settings(&SettingsChange {
        voters: Some(3),
        drive_error_budget: Some(u64::MAX),
        ..SettingsChange::default()
    }));
    rejects(client.detach_guest("v", Path::new("/run/a"), Some("127.0.0.1")));
}

/// Checked by the compiler: a server must be able to spawn every operation on a multi-threaded runtime.
#[expect(dead_code, reason = "only has to compile")]
fn operations_are_send(
    client: &Client,
    host: &Nqn,
    drive: &DriveSpec,
    guest: &GuestSpec,
    volume: &VolumeSpec,
    removed: &RemovedDrive,
) {
    fn send(_: impl Send) {}
    send(client.map());
    send(client.inspect_agent(""));
    send(client.init("", InitSpec::new("")));
    send(client.join("", false));
    send(client.status());
    send(client.overview());
    send(client.health());
    send(client.rebuild_status());
    send(client.events(&EventQuery::latest(1)));
    send(client.upgrade_status());
    send(client.finish_upgrade());
    send(client.nodes());
    send(client.node(""));
    send(client.remove_node(""));
    send(client.drives());
    send(client.drive(""));
    send(client.add_drive(drive));
    send(client.remove_drive(""));
    send(client.pools());
    send(client.pool(""));
    send(client.create_pool(&PoolSpec::new("", Geometry { k: 1, m: 1 })));
    send(client.volumes());
    send(client.volume(""));
    send(client.create_volume(volume));
    send(client.create_volume_if_not_exists(volume));
    send(client.detach_host("", ""));
    send(client.move_volume("", ""));
    send(client.rename_volume("", ""));
    send(client.resize_volume("", 0));
    send(client.delete_volume("", false));
    send(client.change_volume("", &VolumeChange::default()));
    send(client.change_pool("", &PoolChange::default()));
    send(client.unpin_volume(""));
    send(client.reencode_progress(""));
    send(client.set_pool_geometry("", Geometry { k: 1, m: 1 }));
    send(client.delete_pool(""));
    send(client.mark_out(Target::Drive("")));
    send(client.mark_in(Target::Drive("")));
    send(client.drain(Target::Node("")));
    send(client.cancel_drain(Target::Node("")));
    send(client.drain_progress(Target::Node("")));
    send(client.remove_drive_to_erase("", None));
    send(client.erase_drive(removed));
    send(client.start_maintenance("", MAINTENANCE_MAX, false));
    send(client.stop_maintenance(""));
    send(client.ok_to_stop(&[]));
    send(client.settings());
    send(client.change_settings(&SettingsChange::default()));
    send(client.start_scrub(&[]));
    send(client.scrub_status(&[]));
    send(client.hosts());
    send(client.attach_host("", host));
    send(client.attach_guest("", guest));
    send(client.detach_guest("", Path::new(""), None));
}
