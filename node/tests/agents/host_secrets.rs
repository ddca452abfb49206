//! The secrets of hosts and external targets, from the command line to a connection.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::process::Stdio;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use weft_auth::{ChapSecret, Group, Hash, Keys};
use weft_block::Device;
use weft_block::memory::MemoryDrive;
use weft_health::Code;
use weft_initiator::{ConnectError, Controller, Keyring, Multipath, MultipathOptions, discover};
use weft_message::assert_says;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::log::AnaState;
use weft_proto::nvme::status::Status;
use weft_target::authenticate::{Authenticator, Denied, Requirement};
use weft_target::reservation::ReservedNamespace;
use weft_target::{AllowedHosts, NamespaceConfig, Registry, RegistryConfig, Source, SubsystemConfig};

use crate::advice::Advice;
use crate::common::{
    HOSTNQN, IO_TIMEOUT, cluster, expect_chunk, folder, on_host, online, path_options, volume_with,
    write_chunk,
};
use crate::external_drives::SUBNQN;

fn keys(printed: &Value) -> Keys {
    let secret = |kind| {
        printed["secrets"][kind]
            .as_str()
            .map(|text| text.parse().unwrap())
    };
    Keys {
        host: secret("host").unwrap(),
        controller: secret("controller"),
    }
}

fn try_connect(agents: &Agents, node: usize, subnqn: &Nqn, keys: Option<&Keys>) -> Result<(), ConnectError> {
    let mut options = path_options(agents.list[node].config.nvme_listen, subnqn);
    options.keyring = Some(Keyring::fixed(keys.into_iter().cloned().collect()));
    on_host(async { Controller::connect(options).await.map(drop) })
}

/// Waits until every node completes a Connect as `expected` says.
pub(crate) fn expect_connects(
    agents: &Agents,
    subnqn: &Nqn,
    keys: Option<&Keys>,
    expected: fn(Result<(), ConnectError>) -> bool,
) {
    let holds = |agents: &Agents| {
        (0..agents.list.len()).all(|node| expected(try_connect(agents, node, subnqn, keys)))
    };
    agents
        .wait_until("every node follows the secrets", holds)
        .unwrap();
}

pub(crate) async fn path(agents: &Agents, node: usize, subnqn: &Nqn, keys: &Keys) -> Device {
    let address = agents.list[node].config.nvme_listen;
    let mut connect = path_options(address, subnqn);
    connect.keyring = Some(Keyring::fixed(vec![keys.clone()]));
    let options = MultipathOptions {
        retry_timeout: IO_TIMEOUT,
        ..MultipathOptions::new(connect, vec![address], 1)
    };
    Rc::new(Multipath::connect(options).await.unwrap())
}

fn fails(agents: &Agents, arguments: &[&str], code: i32, message: &str) {
    let output = agents.weft(arguments).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
    assert_says!(stderr, message);
    assert!(!stderr.contains("DHHC-1:0"), "{stderr}");
}

/// Asserts that no secret is in logs, on drives, or in the output of other commands.
pub(crate) fn expect_no_leak(agents: &Agents) {
    let mut texts = Vec::from_iter(
        agents
            .list
            .iter()
            .map(|agent| fs::read_to_string(agent.log_path()).unwrap()),
    );
    texts.extend(labels(agents));
    for command in [
        &["events"][..],
        &["health"],
        &["host", "secret", "list"],
        &["drive", "secret", "list"],
    ] {
        let output = agents.weft(&[&["--json"], command].concat()).unwrap();
        texts.push(String::from_utf8(output.stdout).unwrap());
    }
    assert!(
        texts
            .iter()
            .all(|text| !text.contains("DHHC-1:") && !text.contains("NVMeTLSkey-1:"))
    );
}

fn labels(agents: &Agents) -> Vec<String> {
    let label = |agent: &weft_node::local_cluster::Agent| {
        let mut body = vec![0; 16384];
        let drive = fs::File::open(&agent.config.drives[0].path).unwrap();
        std::os::unix::fs::FileExt::read_exact_at(&drive, &mut body, 4096).unwrap();
        String::from_utf8_lossy(&body).into_owned()
    };
    agents.list.iter().map(label).collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn a_host_needs_its_secret_on_every_path_and_keeps_working_through_a_rotation() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 128);
    let subnqn = volume_with(&agents, "v", "32MiB", "2+1");
    let secret = |arguments: &[&str]| {
        agents
            .weft_json(&[&["host", "secret"], arguments, &[HOSTNQN]].concat())
            .unwrap()
    };
    fails(&agents, &["host", "secret", "show", HOSTNQN], 3, "has no secrets");
    let generated = secret(&["generate", "--mutual"]);
    assert_eq!(secret(&["generate"]), generated);
    let old = keys(&generated);
    expect_connects(&agents, &subnqn, Some(&old), |result| result.is_ok());
    // The subsystem for forwarding is no way around it.
    for subnqn in [&subnqn, &weft_client::view::owner_subnqn(&subnqn)] {
        expect_connects(&agents, subnqn, None, |result| {
            result == Err(ConnectError::AuthenticationRequired)
        });
    }
    let is_counted =
        |agents: &Agents| agents.metric(0, "weft_access_denied_total", "wrong_secret") >= Some(2.0);
    agents.wait_until("the refusals are counted", is_counted).unwrap();

    let attach = ["volume", "attach", "v", "--host", HOSTNQN];
    let text = agents.weft(&attach).unwrap();
    let printed = String::from_utf8_lossy(&text.stdout);
    let with_secret = Vec::from_iter(printed.lines().filter(|line| line.contains("DHHC-1:01:")));
    assert_eq!(with_secret[0], format!("DHCHAP_SECRET={}", old.host.expose()));
    assert!(with_secret.len() == 2 && with_secret[1].starts_with("DHCHAP_CTRL_SECRET="));
    assert_eq!(printed.matches("> /dev/nvme-fabrics").count(), 3);
    assert_says!(String::from_utf8_lossy(&text.stderr), "the cluster is open");

    let forwarder = (agents.owner("v").unwrap() + 1) % 3;
    let new = on_host(async {
        let device = path(&agents, forwarder, &subnqn, &old).await;
        write_chunk(&device, 0, 1).await.unwrap();
        let new = keys(&secret(&["rotate"]));
        expect_chunk(&device, 0, 1).await;
        new
    });
    fails(
        &agents,
        &["host", "secret", "rotate", HOSTNQN],
        4,
        "in a rotation already",
    );
    expect_connects(&agents, &subnqn, Some(&new), |result| result.is_ok());
    expect_connects(&agents, &subnqn, Some(&old), |result| result.is_ok());
    let advice = Advice::of(Code::SecretRotating, &agents);
    advice.run(&agents, "host secret finish", "");
    advice.expect_gone(&agents);
    expect_connects(&agents, &subnqn, Some(&old), |result| {
        matches!(result, Err(ConnectError::HostRejected(_)))
    });
    expect_connects(&agents, &subnqn, Some(&new), |result| result.is_ok());

    agents
        .weft_ok(&["volume", "create", "other", "--size", "32MiB", "--ec", "2+1"])
        .unwrap();
    agents
        .weft_ok(&["volume", "attach", "other", "--host", "nqn.other"])
        .unwrap();
    let address = agents.list[0].config.discovery_listen;
    let shown = |host: &str| {
        let mut identity = path_options(address, &subnqn).host;
        identity.hostnqn = host.parse().unwrap();
        let entries = on_host(discover(address, identity)).unwrap();
        Vec::from_iter(
            entries
                .iter()
                .map(|entry| Nqn::from_field(&entry.subnqn).unwrap()),
        )
    };
    agents
        .wait_until("the other host finds its volume", |_| {
            shown("nqn.other").len() == 3
        })
        .unwrap();
    assert_eq!(
        (shown(HOSTNQN), shown("nqn.stranger")),
        (vec![subnqn.clone(); 3], vec![])
    );

    let file = folder.path().join("secret").display().to_string();
    let import = |file| ["host", "secret", "import", HOSTNQN, "--dhchap-secret-file", file];
    let exposed = old.host.expose();
    fails(&agents, &import(&exposed), 2, "given as an argument");
    fails(&agents, &import(&file), 1, "cannot read the host secret");
    fs::write(&file, &exposed[..exposed.len() - 1]).unwrap();
    fails(&agents, &import(&file), 1, "not a host secret");
    fs::write(&file, &exposed).unwrap();
    fails(&agents, &import(&file), 4, "already has another host secret");

    assert_eq!(
        secret(&["generate", "--tls"])["kinds"],
        json!(["host", "controller", "tls_psk"])
    );
    let attached = agents.weft_json(&attach).unwrap();
    let line = attached["connect"][0].as_str().unwrap();
    assert!(line.contains("\"$DHCHAP_CTRL_SECRET\" --tls_key \"$(") && line.ends_with(" --tls"));
    assert!(
        attached["prepare"][0]
            .as_str()
            .unwrap()
            .contains("--keydata \"$TLS_KEY\"")
    );
    assert!(!attached.to_string().contains("-1:0"), "{attached}");
    assert_eq!(secret(&["remove"])["kinds"], json!([]));
    expect_connects(&agents, &subnqn, None, |result| result.is_ok());
    assert_says!(
        agents.weft_ok(&["events"]).unwrap(),
        "began to rotate: host secret, controller secret"
    );
    expect_no_leak(&agents);
}

/// The secrets of an external target, which a test can change.
#[derive(Clone)]
struct TargetSecrets(Arc<Mutex<Keys>>);

impl Authenticator for TargetSecrets {
    fn requirement(&self, _: &Nqn, _: &Nqn) -> Requirement {
        Requirement::Chap {
            keys: vec![self.0.lock().unwrap().clone()],
            group_min: Group::Ffdhe2048,
        }
    }

    fn denied(&self, _: &Nqn, _: &Nqn, _: SocketAddr, _: Denied) {}
}

fn start_target(secrets: TargetSecrets) -> SocketAddr {
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let address = socket.local_addr().unwrap();
    let serve = async move || {
        let (registry, subnqn): (_, Nqn) =
            (Registry::new(RegistryConfig::default()), SUBNQN.parse().unwrap());
        registry.set_authenticator(Rc::new(secrets));
        let subsystem = SubsystemConfig {
            nqn: subnqn.clone(),
            serial: "1".into(),
            model: "Box".into(),
            hosts: AllowedHosts::Any,
            namespaces_max: 1,
            traffic_keeps_alive: false,
        };
        registry.add_subsystem(subsystem).unwrap();
        let drive = ReservedNamespace::open(MemoryDrive::device(128 << 20), [7; 16], None).unwrap();
        let namespace = NamespaceConfig {
            nsid: 1,
            uuid: [7; 16],
            ana_group: 1,
            ana_state: AnaState::OPTIMIZED,
            source: Source::Reserved(drive),
        };
        registry.add_namespace(&subnqn, namespace).unwrap();
        weft_target::serve(tokio::net::TcpListener::from_std(socket).unwrap(), registry).await
    };
    std::thread::spawn(move || on_host(serve()));
    address
}

fn wait_for_registrations(agents: &Agents) {
    let is_registered = |agents: &Agents, node| {
        let shown = agents.weft_json(&["node", "show", node]);
        shown.is_ok_and(|shown| shown["live"]["drives"]["d4"]["standing"] == "registered")
    };
    let all = |agents: &Agents| {
        ["n1", "n2", "n3"]
            .into_iter()
            .all(|node| is_registered(agents, node))
    };
    agents
        .wait_until("every agent is registered with the external drive", all)
        .unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn an_external_drive_authenticates_and_a_recovery_serves_no_host_without_its_secret() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    let draw = || ChapSecret::generate(Hash::Sha384);
    let [old, new] = [(); 2].map(|()| Keys {
        host: draw(),
        controller: Some(draw()),
    });
    let files = |name: &str, keys: &Keys| {
        let write = |flag: &str, secret: &ChapSecret| {
            let path = folder.path().join(format!("{name}{flag}"));
            fs::write(&path, secret.expose() + "\n").unwrap();
            format!("{flag}={}", path.display())
        };
        [
            write("--dhchap-secret-file", &keys.host),
            write("--dhchap-ctrl-secret-file", keys.controller.as_ref().unwrap()),
        ]
    };
    let (old_files, new_files) = (files("old", &old), files("new", &new));
    let [old_files, new_files] = [&old_files, &new_files].map(|files| files.each_ref().map(String::as_str));
    let secrets = TargetSecrets(Arc::new(Mutex::new(old)));
    let address = start_target(secrets.clone()).to_string();
    let add = [
        "drive",
        "add",
        "--nvme-tcp",
        &address,
        "--subnqn",
        SUBNQN,
        "--nsid",
        "1",
        "--box",
        "box",
    ];
    fails(&agents, &add, 4, "--dhchap-secret-file");
    fails(
        &agents,
        &[&add[..], &new_files].concat(),
        4,
        "the secrets do not match",
    );
    assert_eq!(agents.weft_json(&["drive", "secret", "list"]).unwrap(), json!([]));
    agents.weft_ok(&[&add[..], &old_files].concat()).unwrap();
    wait_for_registrations(&agents);
    let subnqn = volume_with(&agents, "v", "32MiB", "3+1");
    let host = keys(
        &agents
            .weft_json(&["host", "secret", "generate", HOSTNQN])
            .unwrap(),
    );
    on_host(async {
        write_chunk(&path(&agents, 0, &subnqn, &host).await, 0, 1)
            .await
            .unwrap()
    });

    agents
        .weft_ok(
            &[
                &["drive", "secret", "import", "box-1", "--rotate"][..],
                &new_files,
            ]
            .concat(),
        )
        .unwrap();
    agents.kill(2).unwrap();
    agents.start(2).unwrap();
    wait_for_registrations(&agents);
    *secrets.0.lock().unwrap() = new;
    agents.weft_ok(&["drive", "secret", "finish", "box-1"]).unwrap();

    // A move writes a root, which then says that the host has a secret.
    let next = &agents.list[(agents.owner("v").unwrap() + 1) % 3].config.name;
    agents.weft_ok(&["volume", "move", "v", "--to", next]).unwrap();
    crate::recovery::wait_for_catalogs(&agents, SUBNQN);
    (0..3).for_each(|node| agents.kill(node).unwrap());
    for node in 0..3 {
        fs::remove_dir_all(&agents.list[node].config.data_dir).unwrap();
        agents.start(node).unwrap();
    }
    let names_the_flag = |agents: &Agents| {
        let report = agents.weft(&["recover", "--dry-run"]).unwrap().stdout;
        String::from_utf8_lossy(&report).contains("--dhchap-secret-file")
    };
    agents
        .wait_until("the dry run asks for the secret", names_the_flag)
        .unwrap();
    let report = agents
        .weft_json(&[&["recover", "--yes"][..], &new_files].concat())
        .unwrap();
    assert_eq!(report["missing_drives"], json!([]), "{report}");
    agents
        .wait_until("all drives are online", |agents| online(agents, 4))
        .unwrap();
    wait_for_registrations(&agents);
    for keys in [None, Some(&host)] {
        expect_connects(&agents, &subnqn, keys, |result| {
            result == Err(ConnectError::Refused(Status::CONNECT_CONTROLLER_BUSY))
        });
    }
    let advice = Advice::of(Code::SecretLost, &agents);
    let mut import = agents
        .command(&[])
        .args(advice.arguments("host secret import", "-"))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    import
        .stdin
        .take()
        .unwrap()
        .write_all(host.host.expose().as_bytes())
        .unwrap();
    assert!(import.wait().unwrap().success());
    advice.expect_gone(&agents);
    on_host(async { expect_chunk(&path(&agents, 0, &subnqn, &host).await, 0, 1).await });
    expect_no_leak(&agents);
}
