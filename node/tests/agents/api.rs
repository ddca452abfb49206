//! The REST API on real agents.

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use weft_message::assert_says;
use weft_node::config::{ApiConfig, RepositoryConfig};
use weft_node::local_cluster::Agents;

use crate::common::{HOSTNQN, folder, pattern, run};
use crate::http::{Http, cluster};

const NONE: Value = Value::Null;
const IMAGE: &str = "application/octet-stream";

/// Waits for the end of a task, and returns it.
fn finished(agents: &Agents, api: &Http, task: &Value) -> Value {
    let line = format!("GET tasks/{}", task["id"].as_str().unwrap());
    let has_ended = |_: &Agents| {
        Some(api.call(&line, &NONE))
            .is_some_and(|reply| reply.status != 503 && reply.json()["state"] != "running")
    };
    agents.wait_until("the task ends", has_ended).unwrap();
    api.expect(200, &line, NONE)
}

#[test]
fn volumes_are_created_once_listed_in_pages_and_changed() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, false, ApiConfig::default());
    let api = Http::new(&agents, 0);
    for name in ["c", "a", "b"] {
        api.expect(
            201,
            "POST volumes",
            json!({ "name": name, "size_bytes": 8 << 20 }),
        );
    }
    let again =
        Http::new(&agents, 1).expect(200, "POST volumes", json!({ "name": "a", "size_bytes": 8 << 20 }));
    assert_eq!(again["uuid"], run(&agents, "volume show a")["info"]["uuid"]);
    let differs = api.expect(
        409,
        "POST volumes",
        json!({ "name": "a", "size_bytes": 16 << 20 }),
    );
    assert_says!(differs["error"].as_str().unwrap(), "its size is 8");
    let first = api.get("volumes?limit=2");
    assert_eq!(
        [
            &first["items"][0]["name"],
            &first["items"][1]["name"],
            &first["next"]
        ],
        ["a", "b", "b"]
    );
    let rest = api.get("volumes?limit=2&after=b");
    assert_eq!((&rest["items"][0]["name"], &rest["next"]), (&json!("c"), &NONE));

    for status in [201, 200] {
        api.expect(status, "POST volumes/a/snapshots", json!({ "name": "s" }));
        api.expect(
            status,
            "POST volumes",
            json!({ "name": "clone", "clone_of": "a@s" }),
        );
    }
    api.expect(409, "POST volumes", json!({ "name": "b", "clone_of": "a@s" }));
    api.expect(
        409,
        "POST snapshot-groups",
        json!({ "name": "s", "volumes": ["a", "b"] }),
    );
    let changed = api.expect(
        200,
        "PATCH volumes/c",
        json!({ "name": "d", "size_bytes": 16 << 20, "max_iops": 500 }),
    );
    assert_eq!(
        json!([changed["name"], changed["size_bytes"], changed["qos"]["max_iops"]]),
        json!(["d", 16 << 20, 500])
    );
    let attached = api.expect(200, "POST volumes/d/hosts", json!({ "host": HOSTNQN }));
    assert_eq!(attached["addresses"].as_array().unwrap().len(), 3);
    api.expect(409, "DELETE volumes/d", NONE);
    api.expect(
        200,
        &format!("DELETE volumes/d/hosts/{}", HOSTNQN.replace(':', "%3A")),
        NONE,
    );
    api.expect(200, "DELETE volumes/d", NONE);
    api.expect(404, "GET volumes/d", NONE);

    // Nothing of a refused request is done.
    for (body, named) in [
        (
            json!({ "name": "x y", "size_bytes": 1 << 20 }),
            "name `x y` is invalid",
        ),
        (
            json!({ "name": "x", "size_bytes": 1000 }),
            "size_bytes: 1000 is out of range",
        ),
        (
            json!({ "name": "x", "size_bytes": 1 << 20, "encrpyt": true }),
            "unknown field `encrpyt`",
        ),
    ] {
        let refused = api.expect(400, "POST volumes", body);
        assert_says!(refused["error"].as_str().unwrap(), named);
    }
    let body = json!({ "name": "x", "size_bytes": 1 << 20 });
    api.with("Origin: http://elsewhere.example")
        .expect(403, "POST volumes", body.clone());
    let body = body.to_string();
    assert_eq!(
        api.send("POST /api/v1/volumes", "text/plain", body.len(), body.as_bytes())
            .status,
        415
    );
    api.expect(413, "POST volumes", json!({ "name": "x".repeat(65 << 10) }));
    assert_eq!(api.call("PUT volumes", &NONE).header("allow"), "GET,HEAD,POST");
    api.expect(404, "GET volumes/x", NONE);
    assert!(agents.metric(0, "weft_api_requests_total", "4xx").unwrap() >= 10.0);
    assert!(
        api.call("GET /", &NONE)
            .header("content-security-policy")
            .starts_with("default-src 'none'")
    );
}

#[test]
#[ignore = ".ci/full slow"]
fn images_backups_and_tasks_outlast_broken_uploads_and_a_killed_agent() {
    let folder = folder();
    let location = folder.path().join("backups").display().to_string();
    let repositories = vec![RepositoryConfig {
        no_encrypt: false,
        append_only: false,
        name: "r".into(),
        location,
        key_file: None,
    }];
    let mut agents = cluster(
        folder.path(),
        4,
        false,
        ApiConfig {
            repositories,
            ..ApiConfig::default()
        },
    );
    let (api, other) = (Http::new(&agents, 0), Http::new(&agents, 1));
    let mut image = [&pattern(1, 1)[..], &[0; 3 << 20], &pattern(2, 1)[..1000]].concat();

    assert_eq!(
        api.send("PUT /api/v1/volumes/v/image", IMAGE, image.len() + 1, &image)
            .status,
        409
    );
    assert_eq!(api.get("volumes")["items"], json!([]));
    let imported = api
        .send("PUT /api/v1/volumes/v/image", IMAGE, image.len(), &image)
        .json();
    assert_eq!(imported["sha256"], format!("{:x}", Sha256::digest(&image)));
    image.resize(4 << 20, 0);
    api.expect(200, "POST volumes/v/hosts", json!({ "host": HOSTNQN }));
    assert!(other.call("GET volumes/v/image", &NONE).body == image);
    agents
        .wait_until("the temporary snapshot is gone", |_| {
            api.get("snapshots")["items"] == json!([])
        })
        .unwrap();
    api.expect(404, "GET volumes/w/image", NONE);

    let backup = api.expect(
        202,
        "POST repositories/r/backups",
        json!({ "source": "v", "name": "b" }),
    );
    assert_eq!(finished(&agents, &api, &backup)["result"]["state"], "complete");
    api.expect(404, "POST repositories/..%2Fr/backups", json!({ "source": "v" }));
    let missing = other.expect(
        202,
        "POST repositories/r/restore",
        json!({ "backup": "v@c", "name": "w" }),
    );
    assert_eq!(finished(&agents, &other, &missing)["failure"]["status"], 404);
    let restore = other.expect(
        202,
        "POST repositories/r/restore",
        json!({ "backup": "v@b", "name": "w" }),
    );
    assert_eq!(finished(&agents, &other, &restore)["state"], "done");

    let drain = api.call("POST nodes/n1/drain", &NONE);
    assert_eq!(
        (drain.status, drain.header("location")),
        (202, "/api/v1/tasks/drain-node:n1")
    );
    agents.kill(0).unwrap();
    run(&agents, "node out n1");
    assert_eq!(finished(&agents, &other, &drain.json())["state"], "done");
    assert!(other.call("GET volumes/w/image", &NONE).body == image);
    other.expect(204, "DELETE tasks/drain-node:n1", NONE);
    other.expect(404, "GET tasks/drain-node:n1", NONE);
}

#[test]
fn errors_name_fields_and_not_flags() {
    let folder = folder();
    let repositories = vec![RepositoryConfig {
        no_encrypt: false,
        append_only: false,
        name: "r".into(),
        location: folder.path().join("backups").display().to_string(),
        key_file: None,
    }];
    let config = ApiConfig {
        repositories,
        ..ApiConfig::default()
    };
    let agents = cluster(folder.path(), 3, false, config);
    let api = Http::new(&agents, 0);
    let names = |failure: &Value, expected: &str| {
        let text = failure.to_string();
        assert_says!(text, expected, "!--");
    };
    let new = |ec: &str| json!({ "name": "v", "size_bytes": 8 << 20, "ec": ec });
    names(
        &api.expect(409, "POST volumes", new("2+0")),
        "add `no_redundancy`",
    );
    names(&api.expect(409, "POST volumes", new("4+2")), "`ec` 2+1");
    api.expect(201, "POST volumes", new("2+1"));
    api.expect(200, "POST volumes/v/hosts", json!({ "host": HOSTNQN }));
    names(&api.expect(409, "DELETE volumes/v", NONE), "with `force`");
    names(
        &api.expect(409, "DELETE nodes/n3", NONE),
        "`POST /api/v1/nodes/n3/drain`",
    );

    let backup = api.expect(202, "POST repositories/r/backups", json!({ "source": "v" }));
    assert_eq!(finished(&agents, &api, &backup)["state"], "done");
    // The repository's share is not mounted.
    let [present, away] = ["backups", "away"].map(|name| folder.path().join(name));
    std::fs::rename(&present, &away).unwrap();
    let misdirected = api.expect(202, "POST repositories/r/backups", json!({ "source": "v" }));
    names(
        &finished(&agents, &api, &misdirected)["failure"],
        "give `new_repository`",
    );
    assert!(!present.exists());
    std::fs::rename(&away, &present).unwrap();
    let too_small = json!({ "backup": "v", "name": "w", "size_bytes": 1 << 20 });
    let restore = api.expect(202, "POST repositories/r/restore", too_small);
    names(
        &finished(&agents, &api, &restore)["failure"],
        "`size_bytes` is less",
    );

    let redfish = "/redfish/v1/Storage/Weft/Volumes";
    let wide = json!({ "Name": "w", "CapacityBytes": 1, "Oem": { "Weft": { "ErasureCode": "4+2" } } });
    names(
        &api.expect(409, &format!("POST {redfish}"), wide),
        "`Oem.Weft.ErasureCode` 2+1",
    );
    // Redfish cannot force a deletion.
    let in_use = api.expect(409, &format!("DELETE {redfish}/v"), NONE);
    names(&in_use, "detach");
    assert_says!(in_use, "!force");
}

#[test]
fn a_client_that_distrusts_the_certificate_is_no_denied_access() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, true, ApiConfig::default());
    let config =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
    let mut client = rustls::ClientConnection::new(config.into(), weft_security::server_name()).unwrap();
    let mut socket = std::net::TcpStream::connect(agents.list[0].config.api_listen.unwrap()).unwrap();
    client.complete_io(&mut socket).unwrap_err();
    // The agent closes the connection once it has seen the alert.
    let _ = std::io::copy(&mut socket, &mut std::io::sink());
    let labels = "port=\"api\",reason=\"handshake\"";
    assert_eq!(agents.metric(0, "weft_access_denied_total", labels), Some(0.0));
}

#[test]
fn a_secure_cluster_needs_tls_and_keeps_each_token_to_its_role() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, true, ApiConfig::default());
    let anybody = Http::new(&agents, 0);
    let admin = anybody.with_token(&run(&agents, "credential token")["token"]);
    let plain = Http {
        tls: None,
        ..admin.clone()
    }
    .call("GET volumes", &NONE);
    assert_eq!(plain.status, 400, "{plain:?}");
    assert_says!(String::from_utf8_lossy(&plain.body), "use https://");
    anybody.expect(401, "GET volumes", NONE);
    anybody
        .with_token(&weft_security::Key::generate().to_token().into())
        .expect(401, "GET volumes", NONE);
    let files = std::fs::read_dir(&agents.list[1].config.data_dir)
        .unwrap()
        .flatten();
    let files = files.flat_map(|entry| {
        std::fs::read_dir(entry.path())
            .into_iter()
            .flatten()
            .flatten()
            .chain([entry])
    });
    let node_keys: Vec<_> = files
        .filter_map(|file| weft_security::Key::from_pem(&std::fs::read(file.path()).ok()?).ok())
        .collect();
    assert!(!node_keys.is_empty());
    node_keys.iter().for_each(|key| {
        drop(
            anybody
                .with_token(&key.to_token().into())
                .expect(401, "GET volumes", NONE),
        )
    });

    admin.expect(201, "POST pools", json!({ "name": "own", "ec": "2+1" }));
    admin.expect(
        201,
        "POST volumes",
        json!({ "name": "theirs", "size_bytes": 1 << 20 }),
    );
    let [reader, operator] = [
        json!({ "name": "reader", "role": "read-only" }),
        json!({ "name": "operator", "role": "volume-operator", "pools": ["own"] }),
    ]
    .map(|new| {
        let api = anybody.with_token(&admin.expect(200, "POST credentials", new)["token"]);
        agents
            .wait_until("the agent knows the credential", |_| {
                api.call("GET volumes", &NONE).status == 200
            })
            .unwrap();
        api
    });
    let new = json!({ "name": "v", "size_bytes": 1 << 20, "pool": "own" });
    reader.expect(403, "POST volumes", new.clone());
    operator.expect(201, "POST volumes", new.clone());
    reader.expect(403, "POST volumes", new);
    assert_eq!(
        [&reader, &operator].map(|api| api.get("volumes")["items"].as_array().unwrap().len()),
        [2, 1]
    );
    operator.expect(404, "DELETE volumes/theirs", NONE);
    agents.wait_until_served("v").unwrap();
    reader.expect(403, "GET volumes/v/image", NONE);
    for api in [&reader, &operator] {
        api.expect(403, "POST nodes/n1/out", NONE);
        api.expect(
            403,
            "POST nodes",
            json!({ "agent": agents.control_addresses()[1] }),
        );
        api.expect(
            403,
            "POST credentials",
            json!({ "name": "more", "role": "administrator" }),
        );
        api.expect(403, "GET repositories/r/backups", NONE);
        let denied = api.expect(403, "POST repositories/r/backups", json!({ "source": "v" }));
        assert_eq!(
            json!([denied["code"], denied["values"]["command"]]),
            json!(["forbidden", "backup create"])
        );
    }
    let tasks = admin.get("tasks")["items"].take();
    assert!(
        tasks
            .as_array()
            .unwrap()
            .iter()
            .all(|task| task["kind"] != "backup"),
        "{tasks}"
    );
    let counted = |api: &Http| {
        api.get("nodes")["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|node| node["volumes"].as_u64().unwrap())
            .sum::<u64>()
    };
    assert_eq!(counted(&operator), 1, "an operator counts only its own volumes");
    assert_eq!(admin.get("events?subject=v")["items"][0]["actor"], "operator");

    let session = operator.expect(200, "POST sessions", NONE);
    let signed_in = anybody.with_token(&session["token"]);
    assert_eq!(
        signed_in.get("caller"),
        json!({ "credential": "operator", "role": "volume-operator" })
    );
    reader.expect(
        404,
        &format!("DELETE sessions/{}", session["id"].as_str().unwrap()),
        NONE,
    );
    admin.expect(200, "POST security/rotate", NONE);
    signed_in.get("volumes/v");
    admin.expect(200, "DELETE credentials/operator", NONE);
    agents
        .wait_until("the token is refused", |_| {
            operator.call("GET caller", &NONE).status == 401
        })
        .unwrap();
    signed_in.expect(401, "GET caller", NONE);
    assert!(
        agents
            .metric(0, "weft_access_denied_total", "port=\"api\"")
            .unwrap()
            >= 4.0
    );
}
