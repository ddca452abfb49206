//! What a host of a secure cluster has to prove by default, and how that changes without locking the host out.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::rc::Rc;

use serde_json::json;
use weft_auth::Keys;
use weft_health::Code;
use weft_initiator::{ConnectError, Controller, discover};
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::advice::Advice;
use crate::common::{
    HOSTNQN, connect, connect_by, expect_chunk, expect_refusal, folder, on_host, path_options, run,
    secure_cluster, write_chunk,
};
use crate::host_secrets::{expect_connects, expect_no_leak, path};
use crate::recovery::{kill_all, lose_data_dir, recover, start_all};

fn keys_in(line: &str) -> Option<Keys> {
    Some(Keys {
        host: line.strip_prefix("DHCHAP_SECRET=")?.parse().unwrap(),
        controller: None,
    })
}

/// Creates the volume `v`, and attaches it with `options`. Returns its subsystem, and the secret if one was issued.
fn attached(agents: &Agents, options: &str) -> (Nqn, Option<Keys>) {
    run(agents, "volume create v --size 16MiB --ec 2+1 --if-not-exists");
    let result = run(
        agents,
        format!("volume attach v --host {HOSTNQN} {options}").trim(),
    );
    agents.wait_until_served("v").unwrap();
    let commands = result["commands"].as_array().unwrap();
    assert!(
        !commands[1..]
            .iter()
            .any(|line| line.as_str().unwrap().contains("DHHC-1")),
        "{result}"
    );
    (
        result["subnqn"].as_str().unwrap().parse().unwrap(),
        keys_in(commands[0].as_str().unwrap()),
    )
}

fn severity_of_missing_proof(agents: &Agents) -> Option<serde_json::Value> {
    let health = run(agents, "health");
    let mut checks = health["checks"].as_array().unwrap().iter();
    checks
        .find(|check| check["code"] == "host_without_secret")
        .map(|check| check["severity"].clone())
}

/// Whether the cluster has recorded where the host is connected from.
async fn has_address(agents: &Agents) -> bool {
    let map = agents.metadata_client().map().await.unwrap();
    map.hosts.values().any(|record| !record.seen.is_empty())
}

/// Follows the advice to run `weft host secure`, as a host that is connected to the first node. Returns the new secret.
async fn secure(agents: &Agents, advice: &Advice, subnqn: &Nqn, former: Option<&Keys>) -> Keys {
    let old = match former {
        Some(keys) => path(agents, 0, subnqn, keys).await,
        None => Rc::new(connect_by(vec![agents.list[0].config.nvme_listen], subnqn).await),
    };
    write_chunk(&old, 0, 1).await.unwrap();
    let arguments = advice.arguments("host secure", "--timeout 60s");
    let mut command = agents.command(&Vec::from_iter(arguments.iter().map(String::as_str)));
    let mut command = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(command.stdout.take().unwrap()).lines();
    let keys = printed.find_map(|line| keys_in(&line.unwrap())).unwrap();
    let new = path(agents, 0, subnqn, &keys).await;
    expect_chunk(&old, 0, 1).await;
    assert!(
        command.try_wait().unwrap().is_none(),
        "it waits for the old path to go"
    );
    drop(old);
    while command.try_wait().unwrap().is_none() {
        expect_chunk(&new, 0, 1).await;
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert!(command.wait().unwrap().success());
    while !has_address(agents).await {
        expect_chunk(&new, 0, 1).await;
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    keys
}

#[test]
fn a_name_is_not_enough_unless_an_operator_says_so() {
    let folder = folder();
    let agents = secure_cluster(folder.path(), 3, 96);
    let (subnqn, keys) = attached(&agents, "");
    expect_connects(&agents, &subnqn, Some(&keys.unwrap()), |result| result.is_ok());
    expect_connects(&agents, &subnqn, None, |result| {
        result == Err(ConnectError::AuthenticationRequired)
    });
    assert_eq!(severity_of_missing_proof(&agents), None);
    expect_no_leak(&agents);

    assert!(attached(&agents, "--from 192.0.2.0/24").1.is_none());
    expect_connects(&agents, &subnqn, None, |result| {
        result.is_err_and(|error| error != ConnectError::AuthenticationRequired)
    });
    attached(&agents, "--from 127.0.0.0/8");
    expect_connects(&agents, &subnqn, None, |result| result.is_ok());
    assert_eq!(run(&agents, "host list")[0]["proof"], "address");
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        for command in ["host secure", "volume attach v --host"] {
            let mut command = agents.command(&Vec::from_iter(command.split(' ')));
            command.args([HOSTNQN, "--from", "192.0.2.1"]);
            // The host stays connected only while this thread sends its keep-alives.
            let refused = tokio::task::spawn_blocking(move || command.output()).await;
            let refused = refused.unwrap().unwrap();
            let said = String::from_utf8_lossy(&refused.stderr);
            assert_eq!(refused.status.code(), Some(4), "{said}");
            weft_message::assert_says!(said, "could not reconnect");
        }
        write_chunk(&device, 0, 1).await.unwrap();
    });
    attached(&agents, "--no-authentication");
    assert_eq!(severity_of_missing_proof(&agents), Some(json!("note")));
    expect_refusal(
        &agents,
        &format!("volume attach v --host {HOSTNQN} --from 0.0.0.0/0"),
        2,
        "proves nothing",
    );
}

#[test]
fn a_name_with_a_key_is_known_to_the_cluster_only_by_its_hash() {
    let folder = folder();
    let agents = secure_cluster(folder.path(), 1, 96);
    run(&agents, "volume create v --size 16MiB --ec 1+0 --no-redundancy");
    let plain: Nqn = "nqn.2026-11.io.weft:csi:node1".parse().unwrap();
    let private = plain.with_key(b"secret", "").unwrap();
    let result = run(
        &agents,
        &format!("volume attach v --host {private} --from 127.0.0.0/8"),
    );
    let (config, subnqn) = (
        &agents.list[0].config,
        result["subnqn"].as_str().unwrap().parse().unwrap(),
    );
    let options = |host: &Nqn| {
        let mut options = path_options(config.nvme_listen, &subnqn);
        options.host.hostnqn = host.clone();
        options
    };
    let connects = |host: &Nqn| on_host(async { Controller::connect(options(host)).await.is_ok() });
    let finds = |host: &Nqn| {
        on_host(discover(config.discovery_listen, options(host).host)).map_or(0, |log| log.len())
    };
    agents
        .wait_until("the host connects", |_| connects(&private))
        .unwrap();
    assert_eq!(finds(&private), 1);
    for guess in [&plain, &private.public()] {
        assert!(!connects(guess) && finds(guess) == 0, "{guess}");
    }
    let key = private.as_str().rsplit_once("key-").unwrap().1;
    let mut texts = ["host list", "volume show v", "events"]
        .map(|line| run(&agents, line).to_string())
        .concat();
    texts += &std::fs::read_to_string(agents.list[0].log_path()).unwrap();
    assert!(texts.contains(private.public().as_str()) && !texts.contains(key));
}

#[test]
fn a_connected_host_gets_a_secret_and_a_new_one_after_a_node_has_left() {
    let folder = folder();
    let mut agents = crate::common::cluster(folder.path(), 3, 96);
    let (subnqn, _) = attached(&agents, "");
    run(&agents, "security enable");
    let advice = Advice::of(Code::HostWithoutSecret, &agents);
    assert!(attached(&agents, "").1.is_none(), "an attach locks no host out");
    let first = on_host(secure(&agents, &advice, &subnqn, None));
    advice.expect_gone(&agents);
    expect_connects(&agents, &subnqn, None, |result| result.is_err());

    agents.set_drives(0);
    let extra = agents.add().unwrap();
    run(
        &agents,
        &format!("join --agent {}", agents.control_addresses()[extra]),
    );
    agents.terminate(&[extra]).unwrap();
    agents.list.pop();
    let is_removed = |agents: &Agents| agents.weft_ok(&["node", "remove", "n4"]).is_ok();
    agents.wait_until("the node is removed", is_removed).unwrap();
    let advice = Advice::of(Code::SecretExposed, &agents);
    let second = on_host(secure(&agents, &advice, &subnqn, Some(&first)));
    advice.expect_gone(&agents);
    expect_connects(&agents, &subnqn, Some(&first), |result| result.is_err());
    expect_connects(&agents, &subnqn, Some(&second), |result| result.is_ok());
}

#[test]
fn one_command_readmits_the_hosts_after_a_recovery() {
    let folder = folder();
    let mut agents = secure_cluster(folder.path(), 3, 96);
    // The host's paths are older than its secret, so it has never had to prove that.
    let (subnqn, _) = attached(&agents, "--no-authentication");
    let advice = Advice::of(Code::HostWithoutSecret, &agents);
    let keys = on_host(secure(&agents, &advice, &subnqn, None));
    advice.expect_gone(&agents);
    let in_root = |agents: &Agents| {
        let holds = |agent: &weft_node::local_cluster::Agent| {
            memchr::memmem::find(&std::fs::read(&agent.config.drives[0].path).unwrap(), b"\"seen\"").is_some()
        };
        agents.list.iter().any(holds)
    };
    agents
        .wait_until("the drives have that address", in_root)
        .unwrap();
    kill_all(&mut agents);
    (0..3).for_each(|node| lose_data_dir(&agents, node));
    start_all(&mut agents);
    assert_eq!(recover(&agents, &["--yes"]).0, 0);
    let advice = Advice::of(Code::SecretLost, &agents);
    expect_connects(&agents, &subnqn, None, |result| result.is_err());
    assert_eq!(
        advice.run(&agents, "host readmit", "")["readmitted"][0]["proof"],
        "address"
    );
    advice.expect_gone(&agents);
    on_host(async { expect_chunk(&path(&agents, 0, &subnqn, &keys).await, 0, 1).await });
    let advice = Advice::of(Code::HostReadmitted, &agents);
    on_host(secure(&agents, &advice, &subnqn, Some(&keys)));
    advice.expect_gone(&agents);
}
