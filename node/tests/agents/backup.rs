//! Backups to a directory and to a real S3 server, and restores into another cluster.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use weft_node::local_cluster::Agents;

use crate::common::{agents, attach, cluster, expect_error, expect_refusal, folder, run, volume_with};
use crate::recovery::{expect, write};

/// Backs a volume up twice through `weft`, and restores both backups into a second cluster.
fn round_trip(place: &str, environment: &[(&str, &str)]) {
    let folders = [folder(), folder()];
    let weft = |agents: &Agents, line: &str| -> Value {
        let line = format!("--json backup {line} {place}");
        let output = agents
            .command(&line.split(' ').collect::<Vec<_>>())
            .envs(environment.iter().copied())
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let first = cluster(folders[0].path(), 3, 128);
    let volume = volume_with(&first, "v", "32MiB", "2+1");
    write(&first, &volume, 0..64, 1);
    let mut create = "create v --name one".to_owned();
    if place.contains("s3://") {
        let line = format!("backup {create} {place}");
        let mut command = first.command(&Vec::from_iter(line.split(' ')));
        let refused = command.envs(environment.iter().copied()).output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(4), "{said}");
        weft_message::assert_says!(said, "--no-encrypt");
        create += " --no-encrypt";
    }
    assert_eq!(weft(&first, &create)["read_bytes"], 8 << 20);
    write(&first, &volume, 9..10, 2);
    let second = weft(&first, "create v");
    assert_eq!(
        (&second["read_bytes"], &second["parent"]),
        (&json!(128 << 10), &json!("one"))
    );
    assert_eq!(
        run(&first, "snapshot list").as_array().unwrap().len(),
        1,
        "only the last one's snapshot stays"
    );
    drop(first);

    let other = cluster(folders[1].path(), 3, 128);
    weft(&other, "restore v@one old --ec 2+1");
    expect(&other, &attach(&other, "old"), 0..64, 1);
    let pruned = weft(&other, "prune --keep 1");
    // Only the first index page is free, since the second backup still has all chunks.
    assert!(
        pruned["deleted"][0]["name"] == "one" && pruned["freed_bytes"].as_u64() > Some(0),
        "{pruned}"
    );
    assert_eq!(weft(&other, "verify")[0]["data_bytes"], 8 << 20);
    weft(&other, "restore v new --ec 1+1");
    let new = attach(&other, "new");
    expect(&other, &new, 9..10, 2);
    expect(&other, &new, 10..64, 1);

    weft(&other, &format!("prune v@{}", second["name"].as_str().unwrap()));
    let verify = format!("backup verify {place}");
    let mut verify = other.command(&verify.split(' ').collect::<Vec<_>>());
    let output = verify.envs(environment.iter().copied()).output().unwrap();
    assert_eq!(
        output.status.code(),
        Some(3),
        "an empty repository verifies nothing: {output:?}"
    );
}

#[test]
fn backups_in_a_directory_are_incremental_and_restore_into_another_cluster() {
    let directory = folder();
    round_trip(&format!("-r {}", directory.path().display()), &[]);
}

/// Ends with the test.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = ".ci/full s3: needs `weed` of SeaweedFS"]
fn a_real_s3_server_takes_and_returns_backups() {
    let directory = folder();
    let config = directory.path().join("s3.json");
    let credentials = json!([{ "accessKey": "weft", "secretKey": "secret" }]);
    let identities =
        json!({ "identities": [{ "name": "weft", "credentials": credentials, "actions": ["Admin"] }] });
    fs::write(&config, identities.to_string()).unwrap();
    let listeners: Vec<_> = (0..8)
        .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
        .collect();
    let ports: Vec<u16> = listeners
        .into_iter()
        .map(|listener| listener.local_addr().unwrap().port())
        .collect();
    let mut weed = Command::new("weed");
    weed.args([
        "server",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
        "-s3",
        "-s3.port.iceberg=0",
    ]);
    weed.args(["-master.volumeSizeLimitMB=64", "-volume.max=32"]);
    weed.arg(format!("-dir={}", directory.path().display()))
        .arg(format!("-s3.config={}", config.display()));
    for (service, ports) in ["s3", "master", "volume", "filer"].iter().zip(ports.chunks(2)) {
        weed.arg(format!("-{service}.port={}", ports[0]))
            .arg(format!("-{service}.port.grpc={}", ports[1]));
    }
    let _server = Server(weed.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let endpoint = format!("http://127.0.0.1:{}", ports[0]);
    let make_bucket = |_: &Agents| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sf",
            "--noproxy",
            "*",
            "-X",
            "PUT",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-u",
            "weft:secret",
        ]);
        curl.arg(format!("{endpoint}/backups"))
            .status()
            .unwrap()
            .success()
    };
    agents(folder().path(), 0, 0)
        .wait_until("the bucket is made", make_bucket)
        .unwrap();
    let environment = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_ACCESS_KEY_ID", "weft"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("NO_PROXY", "127.0.0.1"),
    ];
    round_trip("-r s3://backups/prod", &environment);
}

fn files(directory: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn an_encrypted_volume_has_encrypted_backups_and_damage_is_never_restored() {
    let folder = folder();
    let [cluster_key, key, repository] =
        ["keys", "backup.key", "repository"].map(|name| folder.path().join(name));
    crate::common::write_keys(&cluster_key, "5a".repeat(32));
    fs::write(&key, "c3".repeat(32)).unwrap();
    let mut agents = agents(folder.path(), 0, 128);
    agents.set_key_file(&cluster_key);
    for _ in 0..3 {
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    run(&agents, "pool set default --ec 2+1");
    run(&agents, "volume create v --size 16MiB --encrypt");
    write(&agents, &attach(&agents, "v"), 0..16, 1);
    let plain = format!("-r {}", repository.display());
    let place = format!("{plain} --key-file {}", key.display());
    expect_refusal(&agents, &format!("backup create v {plain}"), 4, "--key-file");
    expect_refusal(&agents, &format!("backup list {plain}"), 3, "has no backups");
    run(&agents, &format!("backup create v --name one {place}"));
    expect_refusal(&agents, &format!("backup list {plain}"), 4, "is encrypted");
    expect_error(
        &agents,
        &format!("backup create v --name one {place}"),
        4,
        &["--name"],
    );
    expect_error(
        &agents,
        &format!("backup restore v v {place}"),
        4,
        &["name_taken"],
    );
    expect_refusal(&agents, &format!("backup restore v@two w {place}"), 3, "v@two");
    expect_refusal(&agents, &format!("backup prune v {place}"), 2, "--keep");
    let needle = crate::common::pattern(0, 1);
    let objects = files(&repository);
    assert!(
        objects
            .iter()
            .all(|path| memchr::memmem::find(&fs::read(path).unwrap(), &needle[..64]).is_none())
    );

    let chunk = objects
        .iter()
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    fs::write(chunk, b"damaged").unwrap();
    let verify = format!("backup verify {place}");
    assert_eq!(
        agents
            .weft(&verify.split(' ').collect::<Vec<_>>())
            .unwrap()
            .status
            .code(),
        Some(1)
    );
    expect_refusal(
        &agents,
        &format!("backup restore v@one w {place}"),
        1,
        "weft backup verify",
    );
    expect_error(&agents, "volume show w", 3, &["not_found", "name=w"]);
    expect_refusal(
        &agents,
        &format!("backup restore v@one w --ec 1+1 {place}"),
        4,
        "--ec 2+1",
    );
    let rest = format!("--json backup restore v@one rest --skip-damaged {place}");
    let rest = agents.weft(&rest.split(' ').collect::<Vec<_>>()).unwrap();
    assert_eq!(rest.status.code(), Some(1));
    let skipped = &serde_json::from_slice::<Value>(&rest.stdout).unwrap()["skipped"];
    let offset = skipped[0]["offset"].as_u64().unwrap() as usize;
    assert_eq!(*skipped, json!([{"offset": offset, "length": 1 << 20}]));
    let export = |name| agents.weft(&["volume", "export", name, "-"]).unwrap().stdout;
    let mut expected = export("v");
    expected[offset..][..1 << 20].fill(0);
    assert!(export("rest") == expected);
    run(&agents, &format!("backup create v --full {place}"));
    expect_refusal(
        &agents,
        &format!("backup restore v w {place}"),
        4,
        "another backup",
    );
    run(&agents, &format!("backup restore v@one w {place}"));
    assert_eq!(run(&agents, "volume show w")["info"]["encrypted"], true);
    expect(&agents, &attach(&agents, "w"), 0..16, 1);
    assert_eq!(
        run(&agents, "volume list").as_array().unwrap().len(),
        3,
        "the restore was resumed"
    );
}
