//! The advice that needs real agents, and whose finding no test of a feature causes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use weft_health::Code;
use weft_message::assert_says;
use weft_message::{Part, Step};
use weft_node::config::{ApiConfig, RepositoryConfig};
use weft_node::local_cluster::Agents;
use weft_state::security::AUTHORITIES_MAX;

use super::Advice;
use crate::common::{agents, attach, cluster, folder, rewrite_config, run, volume_with};
use crate::recovery::write;
use crate::security::{create_credential, node_credential};

/// Returns a cluster whose only voter is the first of its `nodes`.
fn with_one_voter(directory: &Path, nodes: u32, is_secure: bool) -> Agents {
    let mut agents = agents(directory, nodes, 128);
    agents.set_secure(is_secure);
    agents.form(1).unwrap();
    agents
}

#[test]
#[ignore = ".ci/full slow"]
fn a_dead_server_of_three_is_replaced() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 128);
    write(&agents, &volume_with(&agents, "v", "16MiB", "2+1"), 0..16, 1);
    agents.kill(2).unwrap();
    let down = Advice::of(Code::NodeDown, &agents);
    let added = agents.add().unwrap();
    let address = agents.list[added].config.control_listen;
    down.run_until_accepted(&agents, "join", &format!("--agent {address}"));
    down.run(&agents, "node out", "");
    let advises_removal = |agents: &Agents| {
        let check = super::finding(&super::health(agents), Code::NodeDown);
        let removal = Part::Step(Step::new("node remove", "n3"));
        check.is_some_and(|check| check.advice.last() == Some(&removal))
    };
    agents.wait_until("n3 is rebuilt", advises_removal).unwrap();
    let rebuilt = Advice::of(Code::NodeDown, &agents);
    rebuilt.run_until_accepted(&agents, "node remove", "");
    rebuilt.expect_gone(&agents);
    down.expect_gone(&agents);
}

#[test]
fn an_overcommitted_pool_gets_a_drive() {
    let directory = folder();
    let agents = with_one_voter(directory.path(), 1, false);
    run(&agents, "volume create v --size 256MiB --ec 1+0 --no-redundancy");
    let advice = Advice::of(Code::PoolOvercommitted, &agents);
    let config = &agents.list[0].config;
    let path = config.drives[0].path.with_file_name("added.img");
    fs::File::create(&path).unwrap().set_len(512 << 20).unwrap();
    let values = format!("--agent {} --path {}", config.control_listen, path.display());
    advice.run(&agents, "drive add", &values);
    advice.expect_gone(&agents);
}

#[test]
fn an_open_cluster_is_secured() {
    let directory = folder();
    let mut agents = agents(directory.path(), 1, 128);
    agents.set_secure(false);
    agents.kill(0).unwrap();
    // Health takes the agent's loopback address, written as one number, for the name of a host on the network.
    rewrite_config(&agents, directory.path(), 0, |config| {
        let SocketAddr::V4(address) = config.control_listen else {
            panic!("test agents listen on IPv4");
        };
        config.control_advertise = Some(format!("{}:{}", address.ip().to_bits(), address.port()));
    });
    agents.start(0).unwrap();
    agents.form(1).unwrap();
    let advice = Advice::of(Code::ClusterOpen, &agents);
    advice.run(&agents, "security enable", "");
    advice.expect_gone(&agents);
}

#[test]
#[ignore = ".ci/full slow"]
fn the_security_status_names_the_node_that_keeps_a_cluster_open() {
    let directory = folder();
    let agents = with_one_voter(directory.path(), 2, false);
    run(&agents, "cluster set --stall-timeout 20s");
    agents.pause(1).unwrap();
    let enabled = agents.weft(&["security", "enable", "--timeout", "1s"]).unwrap();
    assert_eq!(enabled.status.code(), Some(4), "{enabled:?}");
    let advice = Advice::of(Code::SecurityUnfinished, &agents);
    let status = advice.run(&agents, "security status", "");
    assert_eq!(status["phase"], "enrolling", "{status}");
    assert_says!(status, "n2");
    agents.resume(1).unwrap();
    advice.expect_gone(&agents);
}

#[test]
#[ignore = ".ci/full slow"]
fn an_expired_credential_is_revoked_and_an_expiring_credential_is_renewed() {
    let directory = folder();
    let agents = with_one_voter(directory.path(), 1, true);
    create_credential(
        &agents,
        "brief",
        &["--role", "read-only", "--lifetime", "3s", "--no-renew"],
    );
    let expired = Advice::of(Code::CredentialExpiring, &agents);
    assert!(
        !expired.check.action.contains("credential renew"),
        "{:?}",
        expired.check
    );
    expired.run(&agents, "credential revoke", "");
    expired.expect_gone(&agents);

    // The finding appears for the last third of the lifetime, which must outlast the next two commands.
    let idle = create_credential(&agents, "idle", &["--role", "read-only", "--lifetime", "45s"]);
    let expiring = Advice::of(Code::CredentialExpiring, &agents);
    expiring.run(&agents, "credential renew", &format!("--credential {idle}"));
    expiring.expect_gone(&agents);
}

#[test]
#[ignore = ".ci/full slow"]
fn an_exposed_authority_is_rotated_once_nothing_needs_the_oldest_authority() {
    let directory = folder();
    let mut agents = with_one_voter(directory.path(), 2, true);
    let reader = create_credential(&agents, "reader", &["--role", "read-only"]);
    for _ in 1..AUTHORITIES_MAX {
        let former = node_credential(&agents, 0).authority().to_vec();
        run(&agents, "security rotate");
        let has_rotated = |agents: &Agents| node_credential(agents, 0).authority() != former;
        agents
            .wait_until("n1 has the new authority", has_rotated)
            .unwrap();
    }
    agents.kill(1).unwrap();
    let is_removed = |agents: &Agents| agents.weft_ok(&["node", "remove", "n2"]).is_ok();
    agents.wait_until("n2 is removed", is_removed).unwrap();

    let for_credential = Advice::of(Code::AuthorityExposed, &agents);
    for_credential.run(&agents, "credential renew", &format!("--credential {reader}"));
    let for_programs = Advice::of(Code::AuthorityExposed, &agents);
    for_programs.run(&agents, "security authority", "");
    for_programs.run(&agents, "security set", "");
    for_programs.expect_gone(&agents);
    for_credential.expect_gone(&agents);
}

const SCHEDULE: &str = "backup schedule set v -r nas --every 5s --keep 1 --verify-every 5s";

/// Returns one agent that has `location` as the repository `nas`, and the volume `v`.
fn with_repository(directory: &Path, location: &Path) -> Agents {
    let mut agents = agents(directory, 0, 128);
    let repository = RepositoryConfig {
        no_encrypt: false,
        append_only: false,
        name: "nas".into(),
        location: location.display().to_string(),
        key_file: None,
    };
    agents.set_api(ApiConfig {
        repositories: vec![repository],
        ..ApiConfig::default()
    });
    agents.add().unwrap();
    agents.form(1).unwrap();
    run(&agents, "volume create v --size 8MiB --ec 1+0 --no-redundancy");
    agents
}

fn files_under(path: &Path) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path.to_owned()];
    }
    let entries = fs::read_dir(path).unwrap();
    entries
        .flat_map(|entry| files_under(&entry.unwrap().path()))
        .collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn a_backup_that_stays_damaged_is_pruned() {
    let directory = folder();
    let location = directory.path().join("nas");
    let agents = with_repository(directory.path(), &location);
    let subnqn = attach(&agents, "v");
    write(&agents, &subnqn, 0..4, 1);
    run(
        &agents,
        &format!("backup create v --name old -r {}", location.display()),
    );
    // The volume no longer has the data, so no later backup repairs the damage.
    write(&agents, &subnqn, 0..4, 2);
    let objects = files_under(&location.join("objects"));
    let chunk = objects
        .iter()
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let mut bytes = fs::read(chunk).unwrap();
    bytes[4096] ^= 1;
    fs::write(chunk, bytes).unwrap();

    run(&agents, SCHEDULE);
    let advice = Advice::of(Code::BackupDamaged, &agents);
    assert_says!(advice.check.message, "v@old");
    advice.run_until_accepted(&agents, "backup prune", &format!("old {}", location.display()));
    advice.expect_gone(&agents);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_repository_that_hangs_is_failing_until_it_responds() {
    let directory = folder();
    let location = directory.path().join("nas");
    let agents = with_repository(directory.path(), &location);
    run(&agents, SCHEDULE);
    let has_backup = |agents: &Agents| run(agents, "backup schedule list v")[0]["status"]["last_at"].is_u64();
    agents.wait_until("there is a backup", has_backup).unwrap();

    // Opening a FIFO blocks until a writer comes, as a share hangs whose server is down.
    let head = location.join("weft-repository.json");
    let [saved, fifo, link] = ["saved", "fifo", "link"].map(|name| directory.path().join(name));
    fs::copy(&head, &saved).unwrap();
    mknodat(CWD, &fifo, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    fs::hard_link(&fifo, &link).unwrap();
    fs::rename(&link, &head).unwrap();
    let advice = Advice::of(Code::RepositoryFailing, &agents);
    assert_says!(advice.check.message, "no response for 20 s");

    fs::rename(&saved, &head).unwrap();
    fs::write(&fifo, fs::read(&head).unwrap()).unwrap();
    advice.expect_gone(&agents);
}
