//! Redfish on real agents. `testing/integration/test_redfish.py` has DMTF's validator and client.

use base64::Engine as _;
use serde_json::{Value, json};
use weft_node::config::ApiConfig;

use crate::common::{HOSTNQN, folder, run};
use crate::http::{Http, cluster};

const VOLUMES: &str = "/redfish/v1/Storage/Weft/Volumes";
const FABRIC: &str = "/redfish/v1/Fabrics/NVMeoF";

fn links(value: &Value, found: &mut Vec<String>) {
    found.extend(
        value["@odata.id"]
            .as_str()
            .map(str::to_owned)
            .filter(|path| !found.contains(path)),
    );
    let children = value.as_object().into_iter().flat_map(|fields| fields.values());
    children
        .chain(value.as_array().into_iter().flatten())
        .for_each(|child| links(child, found));
}

#[test]
#[ignore = ".ci/full slow"]
fn a_session_creates_attaches_and_deletes_a_volume_and_every_link_leads_somewhere() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, true, ApiConfig::default());
    let (anybody, token) = (
        Http::new(&agents, 0),
        run(&agents, "credential token")["token"].clone(),
    );
    assert_eq!(anybody.get("/redfish")["v1"], "/redfish/v1/");
    anybody.expect(401, &format!("GET {VOLUMES}"), Value::Null);
    let sign_in = "POST /redfish/v1/SessionService/Sessions";
    anybody.expect(401, sign_in, json!({ "UserName": "other", "Password": token }));
    let session = anybody.call(sign_in, &json!({ "UserName": "admin", "Password": token }));
    let api = anybody.with(&format!("X-Auth-Token: {}", session.header("x-auth-token")));

    for status in [201, 200] {
        let volume = api.expect(
            status,
            &format!("POST {VOLUMES}"),
            json!({ "Name": "v", "CapacityBytes": 10_000_000 }),
        );
        assert_eq!(volume["CapacityBytes"], 10 << 20);
    }
    api.expect(
        400,
        &format!("POST {VOLUMES}"),
        json!({ "Name": "a~b", "CapacityBytes": 1 }),
    );
    api.expect(
        200,
        &format!("PATCH {VOLUMES}/v"),
        json!({ "CapacityBytes": 16 << 20 }),
    );
    api.expect(
        409,
        &format!("PATCH {VOLUMES}/v"),
        json!({ "CapacityBytes": 1 << 20 }),
    );
    let replica = json!({ "ReplicaType": "Snapshot", "VolumeName": "s" });
    api.expect(
        201,
        &format!("POST {VOLUMES}/v/Actions/Volume.CreateReplicaTarget"),
        replica,
    );
    let host = json!({ "Identifiers": [{ "DurableNameFormat": "NQN", "DurableName": HOSTNQN }] });
    let host = api.expect(201, &format!("POST {FABRIC}/Endpoints"), host);
    let connection = |id: &str, rights: &[&str]| {
        json!({
            "VolumeInfo": [{ "Volume": { "@odata.id": format!("{VOLUMES}/{id}") }, "AccessCapabilities": rights }],
            "Links": { "InitiatorEndpoints": [{ "@odata.id": host["@odata.id"] }] },
        })
    };
    let connect = format!("POST {FABRIC}/Connections");
    api.expect(400, &connect, connection("v", &["Read"]));
    let made = [
        api.expect(201, &connect, connection("v", &["Read", "Write"])),
        api.expect(201, &connect, connection("v~s", &["Read"])),
    ];
    assert_eq!(
        run(&agents, "host list"),
        json!([{ "host": HOSTNQN, "volumes": ["v", "v@s"], "proof": "secret", "from": [] }])
    );
    let first_line = made[0]["Oem"]["Weft"]["Commands"][0].as_str().unwrap();
    assert!(first_line.starts_with("DHCHAP_SECRET=DHHC-1:"));

    let mut paths = vec!["/redfish/v1/".to_owned()];
    for index in 0.. {
        let Some(path) = paths.get(index).cloned() else {
            break;
        };
        let resource = api.get(&path);
        assert_eq!(resource["@odata.id"], path);
        links(&resource, &mut paths);
    }
    assert!(
        paths.len() > 30 && paths.iter().any(|path| made[1]["@odata.id"] == *path),
        "{paths:?}"
    );

    api.expect(409, &format!("DELETE {VOLUMES}/v"), Value::Null);
    let paths = made.map(|connection| connection["@odata.id"].as_str().unwrap().to_owned());
    for path in paths.into_iter().chain([
        format!("{VOLUMES}/v~s"),
        format!("{VOLUMES}/v"),
        session.header("location").to_owned(),
    ]) {
        api.expect(204, &format!("DELETE {path}"), Value::Null);
    }
    api.expect(401, &format!("GET {VOLUMES}"), Value::Null);
    let basic =
        base64::engine::general_purpose::STANDARD.encode(format!("admin:{}", token.as_str().unwrap()));
    assert_eq!(
        anybody
            .with(&format!("Authorization: Basic {basic}"))
            .get(VOLUMES)["Members"],
        json!([])
    );
}
