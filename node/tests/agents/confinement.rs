//! What the agent's own configuration allows in a secure cluster: paths, limits for hosts, and the metrics port.

use std::collections::BTreeSet;
use std::fs;
use std::mem::offset_of;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::process::{Child, Command};

use serde_json::json;
use weft_initiator::qpair::Payload;
use weft_initiator::{CloseReason, Controller};
use weft_message::assert_says;
use weft_node::config::{Config, MetricsSecurity};
use weft_node::local_cluster::Agents;
use weft_proto::nvme::command::{Cns, submit};
use weft_proto::nvme::identify::IdentifyController;

use crate::common::{HOSTNQN, agents, folder, on_host, path_options, run};

/// A secure cluster of one agent with a changed configuration.
fn secure_agent(folder: &Path, change: impl FnOnce(&mut Config)) -> Agents {
    let mut agents = agents(folder, 1, 128);
    agents.kill(0).unwrap();
    let config = &mut agents.list[0].config;
    change(config);
    fs::write(
        config.data_dir.with_file_name("agent.toml"),
        toml::to_string(config).unwrap(),
    )
    .unwrap();
    agents.start(0).unwrap();
    agents.set_secure(true);
    agents.form(1).unwrap();
    agents
}

#[track_caller]
fn refused(agents: &Agents, arguments: &[&str], reason: &str) {
    let output = agents.weft(arguments).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{arguments:?}: {stderr}");
    assert_says!(stderr, reason);
}

#[test]
fn drives_sockets_and_hosts_stay_within_the_configuration() {
    let folder = folder();
    let at = |name: &str| folder.path().join(name).display().to_string();
    let mut agents = secure_agent(folder.path(), |config| {
        config.drive_directories = vec![at("drives").into()];
        config.guests.socket_directories = vec![at("run").into()];
        config.guests.socket_mode = "0660".to_owned();
        config.limits.host_controllers = 1;
    });
    for directory in ["drives", "run"] {
        fs::create_dir(at(directory)).unwrap();
    }
    for file in ["precious", "drives/new.img"] {
        fs::File::create(at(file)).unwrap().set_len(128 << 20).unwrap();
    }
    let agent = agents.control_addresses().remove(0);
    symlink(at("precious"), at("drives/link")).unwrap();
    for path in ["precious", "drives/../precious", "drives/link"] {
        refused(
            &agents,
            &["drive", "add", "--agent", &agent, "--path", &at(path), "--force"],
            "drive_directories",
        );
    }
    assert_eq!(fs::metadata(at("precious")).unwrap().blocks(), 0);
    agents
        .weft_ok(&["drive", "add", "--agent", &agent, "--path", &at("drives/new.img")])
        .unwrap();
    agents.weft_ok(&["drive", "remove", "n1-new"]).unwrap();
    fs::rename(at("drives/new.img"), at("moved.img")).unwrap();
    refused(
        &agents,
        &["drive", "remove", "n1-new", "--erase", "--path", &at("moved.img")],
        "drive_directories",
    );
    fs::rename(at("moved.img"), at("drives/moved.img")).unwrap();
    agents
        .weft_ok(&[
            "drive",
            "remove",
            "n1-new",
            "--erase",
            "--path",
            &at("drives/moved.img"),
        ])
        .unwrap();

    agents
        .weft_ok(&[
            "volume",
            "create",
            "v",
            "--size",
            "8MiB",
            "--ec",
            "1+0",
            "--no-redundancy",
        ])
        .unwrap();
    refused(
        &agents,
        &["volume", "attach", "v", "--vfio-user", &at("run/../v.sock")],
        "socket_directories",
    );
    agents
        .weft_ok(&["volume", "attach", "v", "--vfio-user", &at("run/v.sock")])
        .unwrap();
    let mode = || {
        fs::metadata(at("run/v.sock"))
            .map(|found| found.mode() & 0o777)
            .ok()
    };
    assert_eq!(mode(), Some(0o660));
    agents.kill(0).unwrap();
    fs::remove_file(at("run/v.sock")).unwrap();
    agents.start(0).unwrap();
    agents
        .wait_until("the socket is back", |_| mode() == Some(0o660))
        .unwrap();

    let attached = agents
        .weft_json(&[
            "volume",
            "attach",
            "v",
            "--shared",
            "--host",
            HOSTNQN,
            "--from",
            "127.0.0.0/8",
        ])
        .unwrap();
    let subnqn = attached["subnqn"].as_str().unwrap().parse().unwrap();
    let connect = || Controller::connect(path_options(agents.list[0].config.nvme_listen, &subnqn));
    let second_is_refused = |agents: &Agents| {
        on_host(async {
            let first = connect().await;
            first.is_ok() && connect().await.is_err()
        }) && agents.metric(0, "weft_target_limit_refusals_total", "host_controllers") >= Some(1.0)
    };
    agents
        .wait_until("the host gets one controller", second_is_refused)
        .unwrap();
    let log = fs::read_to_string(agents.list[0].log_path()).unwrap();
    assert_says!(log, "limits.host_controllers");
}

/// One host may hold 512 controllers at the owner, which is more than the IDs of a node's slot.
#[test]
fn an_owner_has_more_controller_ids_than_one_host_may_take() {
    let folder = folder();
    let mut agents = agents(folder.path(), 1, 128);
    // In an open cluster, the test can connect as forwarding agents do.
    agents.set_secure(false);
    agents.form(1).unwrap();
    run(&agents, "volume create v --size 8MiB --ec 1+0 --no-redundancy");
    let attached = run(&agents, &format!("volume attach v --host {HOSTNQN}"));
    let subnqn = attached["subnqn"].as_str().unwrap().parse().unwrap();
    let owner = weft_client::view::owner_subnqn(&subnqn);
    on_host(async {
        // IDs are assigned round robin.
        let mut cntlids = BTreeSet::new();
        for _ in 0..520 {
            let options = path_options(agents.list[0].config.nvme_listen, &owner);
            let controller = Controller::connect(options).await.unwrap();
            let identify = submit::identify(Cns::CONTROLLER, 0);
            let identity = controller
                .admin("Identify", identify, Payload::In(4096))
                .await
                .unwrap();
            let cntlid = &identity.data[offset_of!(IdentifyController, cntlid)..][..2];
            assert!(cntlids.insert(cntlid.to_vec()));
            controller.abandon(CloseReason::Disconnected);
        }
    });
}

/// Killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the body and the status.
fn curl(arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--write-out",
        "%{http_code}",
    ]);
    let output = curl.args(arguments).output().expect("curl is installed");
    String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned()
}

#[test]
#[ignore = "needs prometheus and curl"]
fn prometheus_and_curl_read_metrics_with_a_credential_until_it_is_revoked() {
    let folder = folder();
    let agents = secure_agent(folder.path(), |config| {
        config.metrics_security = MetricsSecurity::Credential
    });
    let address = agents.list[0].config.metrics_listen;
    let pem = folder.path().join("scraper.pem").display().to_string();
    agents
        .weft_ok(&[
            "credential",
            "create",
            "scraper",
            "--role",
            "read-only",
            "--out",
            &pem,
        ])
        .unwrap();
    let route = format!("weft:443:{address}");
    let https = |more: &[&str]| curl(&[&["--cacert", &pem, "--connect-to", &route], more].concat());
    let scrape = || https(&["--cert", &pem, "https://weft/metrics"]);
    agents
        .wait_until("the agent knows the credential", |_| !scrape().ends_with("403"))
        .unwrap();
    assert!(scrape().contains("weft_agent_build_info{"), "{}", scrape());
    assert!(https(&["https://weft/metrics"]).ends_with("a token\n403"));
    assert_eq!(https(&["https://weft/health"]), "OK200");
    assert_says!(
        curl(&[&format!("http://{address}/metrics")]),
        "use https://\n400$"
    );

    // JSON is YAML.
    let config = json!({
        "global": { "scrape_interval": "1s" },
        "scrape_configs": [{
            "job_name": "weft",
            "scheme": "https",
            "tls_config": { "server_name": "weft", "ca_file": pem, "cert_file": pem, "key_file": pem },
            "static_configs": [{ "targets": [address] }],
        }],
    });
    fs::write(folder.path().join("prometheus.yml"), config.to_string()).unwrap();
    let web = std::net::TcpListener::bind((address.ip(), 0))
        .unwrap()
        .local_addr()
        .unwrap();
    let mut prometheus = Command::new("prometheus");
    prometheus
        .current_dir(folder.path())
        .arg(format!("--web.listen-address={web}"));
    prometheus.args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=tsdb",
        "--log.level=warn",
    ]);
    let _prometheus = Process(prometheus.spawn().expect("prometheus is installed"));
    let target_has = |text: &str| curl(&[&format!("http://{web}/api/v1/targets")]).contains(text);
    agents
        .wait_until("Prometheus scrapes", |_| target_has(r#""health":"up""#))
        .unwrap();
    agents.weft_ok(&["credential", "revoke", "scraper"]).unwrap();
    agents
        .wait_until("Prometheus is refused", |_| target_has("403 Forbidden"))
        .unwrap();
    assert!(scrape().ends_with("403"));
    assert_says!(scrape(), "revoked\n");
}

/// OpenSSL tries only one path through the certificates that a server sends.
#[test]
#[ignore = "needs curl"]
fn curl_keeps_working_with_any_authority_until_programs_are_confirmed_to_have_a_newer_one() {
    let folder = folder();
    let agents = secure_agent(folder.path(), |config| {
        config.metrics_security = MetricsSecurity::Tls
    });
    let route = format!("weft:443:{}", agents.list[0].config.metrics_listen);
    let file = |number: u64| {
        folder
            .path()
            .join(format!("authority{number}.pem"))
            .display()
            .to_string()
    };
    let works = |number| {
        curl(&[
            "--cacert",
            &file(number),
            "--connect-to",
            &route,
            "https://weft/health",
        ]) == "OK200"
    };
    for number in 1..=8 {
        if number > 1 {
            assert_eq!(run(&agents, "security rotate")["authority"], number);
        }
        fs::write(file(number), agents.weft_ok(&["security", "authority"]).unwrap()).unwrap();
        agents
            .wait_until("the node has the new authority", |_| works(number))
            .unwrap();
        assert_eq!((1..=number).find(|earlier| !works(*earlier)), None, "of {number}");
    }
    refused(&agents, &["security", "rotate"], "--programs-updated");
    run(&agents, "security set --programs-updated");
    assert_eq!(run(&agents, "security rotate")["oldest_authority"], 2);
    fs::write(file(9), agents.weft_ok(&["security", "authority"]).unwrap()).unwrap();
    agents
        .wait_until("the node has the new authority", |_| works(9))
        .unwrap();
    assert!((2..=8).all(works));
}
