//! The JSON shapes of `docs/operating/json.md`.

use weft_metadata::VolumeCounts;
use weft_state::map::DriveHome;

use super::*;

/// Returns the example under a heading of the manual.
fn documented(heading: &str) -> Value {
    let page = include_str!("../../../../docs/operating/json.md");
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    let (_, example) = section.split_once("```json\n").unwrap();
    serde_json::from_str(example.split_once("```").unwrap().0).unwrap()
}

#[test]
fn list_and_show_have_the_documented_shape() {
    let (map, status) = (map(), status());
    let (node, drive) = (&map.nodes[&NodeId(2)], &map.drives[&DriveId(1)]);
    let agent =
        json!({ "volumes": { "v1": { "allocated_bytes": 8192 } }, "connected_hosts": { "v1": [HOST] } });
    let owners = Owners {
        agents: BTreeMap::from([(NodeId(2), serde_json::from_value(agent).unwrap())]),
    };
    let may_fail =
        json!({ "intact": { "servers": 1, "drives": 1 }, "served": { "servers": 0, "drives": 1 } });
    let health = health(
        json!({ "failures_to_spare": 1, "may_fail": may_fail, "stored_bytes": 4096, "logical_bytes": 4096 }),
    );
    for (heading, result) in [
        (
            "Node",
            to_json(NodeSummary::new(
                &map,
                &VolumeCounts::of(map.volumes.values()),
                node,
            )),
        ),
        ("Node", to_json(NodeDetails::new(&map, node, None))),
        ("Drive", to_json(DriveSummary::new(&map, &status, drive))),
        ("Drive", to_json(DriveDetails::new(&map, &status, drive))),
        (
            "Pool",
            to_json(PoolSummary::new(
                &map,
                &VolumeCounts::of(map.volumes.values()),
                &map.pools[&PoolId(1)],
            )),
        ),
        (
            "Volume",
            to_json(VolumeDetails::new(
                &map,
                &map.volumes[&VolumeId(1)],
                &owners,
                &health,
            )),
        ),
    ] {
        assert_eq!(result["info"], documented(heading), "{heading}");
    }
}

#[test]
fn an_external_drive_has_a_location_and_no_node() {
    let mut drive = map().drives[&DriveId(1)].clone();
    drive.home = DriveHome::External {
        transport: weft_proto::fabrics::TransportType::Tcp,
        address: "shelf:4420".into(),
        subnqn: "nqn.a".parse().unwrap(),
        nsid: 2,
        target_name: "shelf".into(),
    };
    let info = to_json(DriveInfo::new(&map(), &status(), &drive));
    let location = json!({ "transport": "tcp", "address": "shelf:4420", "subnqn": "nqn.a", "nsid": 2, "domain": "shelf" });
    assert_eq!((&info["node"], &info["external"]), (&Value::Null, &location));
}

#[test]
fn an_agent_that_does_not_report_connections_is_not_taken_for_idle() {
    let map = map();
    // No reply, and the reply of an older release.
    for owners in [owner(None), owner(Some(json!({ "leased": false })))] {
        let info = VolumeInfo::new(&map, &map.volumes[&VolumeId(1)], &owners, &health(json!({})));
        assert_eq!(info.connections_unknown, ["b"]);
    }
}
