//! DH-HMAC-CHAP against the Linux kernel, in both roles.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_chaos::guest::{self, Drives, Nvmet};
use weft_node::config::FabricConfig;
use weft_node::local_cluster::Agents;

use super::{cluster, cluster_with};

/// Every group, and each hash function twice.
const ALGORITHMS: [(&str, &str); 6] = [
    ("sha256", "ffdhe2048"),
    ("sha384", "ffdhe3072"),
    ("sha512", "ffdhe4096"),
    ("sha256", "ffdhe6144"),
    ("sha384", "ffdhe8192"),
    ("sha512", "null"),
];

/// Those for nvmet, which under emulation takes longer for the larger groups than an agent waits. The first agent adds
/// the drive.
const TARGET_ALGORITHMS: [(&str, &str); 3] = [
    ("sha512", "null"),
    ("sha256", "ffdhe2048"),
    ("sha384", "ffdhe2048"),
];

/// Secrets without a transformation, which `weft` does not generate: the bytes 0 to 31, and 0 to 47.
const PLAIN_SECRETS: [&str; 2] = [
    "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:",
    "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vcSEgBQ==:",
];

/// Returns the NQN of one of the guest's hosts, and the options of nvme-cli that name it.
fn host(number: usize) -> (String, String) {
    let uuid = format!("6b1f2c3d-0000-4000-8000-1{number:011}");
    let nqn = format!("nqn.2014-08.org.nvmexpress:uuid:{uuid}");
    let options = format!("--hostnqn {nqn} --hostid {uuid}");
    (nqn, options)
}

fn text(value: &Value) -> anyhow::Result<String> {
    Ok(value
        .as_str()
        .with_context(|| format!("not text: {value}"))?
        .to_owned())
}

/// Writes two secrets to files. Returns the arguments that name them as host and controller secret.
fn secret_files(folder: &Path, [host, controller]: [&str; 2]) -> anyhow::Result<[String; 2]> {
    let write = |flag: &str, secret: &str| {
        std::fs::write(folder.join(flag), secret)?;
        anyhow::Ok(format!("--{flag}={}", folder.join(flag).display()))
    };
    Ok([
        write("dhchap-secret-file", host)?,
        write("dhchap-ctrl-secret-file", controller)?,
    ])
}

/// Attaches the volume, and returns the `nvme connect` command for the first agent, which the guest reaches as 10.0.2.2.
fn connect_line(agents: &Agents, number: usize) -> anyhow::Result<String> {
    let (nqn, options) = host(number);
    let attached = agents.weft_json(&["volume", "attach", "disk", "--host", &nqn, "--shared"])?;
    let secrets = agents.weft_json(&["host", "secret", "show", &nqn])?;
    let mut printed = Vec::from_iter(
        attached["connect"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str),
    )
    .join("\n");
    for (variable, kind) in [
        ("\"$DHCHAP_SECRET\"", "host"),
        ("\"$DHCHAP_CTRL_SECRET\"", "controller"),
    ] {
        printed = printed.replace(variable, secrets["secrets"][kind].as_str().unwrap_or_default());
    }
    let line = printed.lines().find(|line| line.contains("-a 127.0.0.1 "));
    let line = line
        .context("a command for the first agent")?
        .replace("127.0.0.1", "10.0.2.2");
    // An emulated kernel computes for up to a minute for each queue.
    Ok(format!("{line} {options} -i 1 -k 300"))
}

/// Right, wrong and missing secrets, one-way and mutual, and a rotation. The path forwards to the volume's owner.
pub(super) fn linux_host(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 3)?;
    let secret = |arguments: &[&str]| agents.weft_json(&[&["host", "secret"], arguments].concat());
    let (rotating, options) = host(0);
    let mut variables = vec![("HOST".to_owned(), options)];
    for (volume, name) in [("disk", "SUBNQN"), ("other", "OTHER_SUBNQN")] {
        agents.weft_ok(&["volume", "create", volume, "--size", "32MiB", "--ec", "2+1"])?;
        let attached = agents.weft_json(&["volume", "attach", volume, "--host", &rotating])?;
        variables.push((name.into(), text(&attached["subnqn"])?));
        agents.wait_until_served(volume)?;
    }
    agents.weft_ok(&["volume", "move", "disk", "--to", &agents.list[1].config.name])?;
    for (prefix, command) in [
        ("", &["generate", &rotating, "--mutual"][..]),
        ("NEW_", &["rotate", &rotating]),
    ] {
        let secrets = &secret(command)?["secrets"];
        variables.push((format!("{prefix}SECRET"), text(&secrets["host"])?));
        variables.push((format!("{prefix}CTRL_SECRET"), text(&secrets["controller"])?));
    }
    for (number, (hash, group)) in (1..).zip(ALGORITHMS) {
        let kind = if number % 2 == 0 { "--dhchap" } else { "--mutual" };
        secret(&[
            "generate",
            &host(number).0,
            kind,
            "--hash",
            hash,
            "--dh-group",
            group,
        ])?;
    }
    let [host_file, controller_file] = secret_files(folder.path(), PLAIN_SECRETS)?;
    let cases = ALGORITHMS.len() + 1;
    secret(&["import", &host(cases).0, &host_file, &controller_file])?;
    for (number, (hash, group)) in (1..).zip(ALGORITHMS.into_iter().chain([ALGORITHMS[0]])) {
        variables.push((format!("LINE_{number}"), connect_line(&agents, number)?));
        variables.push((
            format!("LOG_{number}"),
            format!("hash hmac({hash}) dhgroup {group}"),
        ));
    }
    let config = &agents.list[0].config;
    variables.extend([
        ("CASES".into(), cases.to_string()),
        ("PORT".into(), config.nvme_listen.port().to_string()),
        (
            "DISCOVERY_PORT".into(),
            config.discovery_listen.port().to_string(),
        ),
    ]);
    let variables = Vec::from_iter(
        variables
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str())),
    );
    guest::run_with_drives(
        "authentication.sh",
        &variables,
        &Drives::default(),
        |line| match line {
            "guest: rotated" => secret(&["finish", &rotating]).map(drop),
            _ => Ok(()),
        },
    )?;
    // Three refusals, the mixed secrets, and the former secret.
    let is_counted =
        |agents: &Agents| agents.metric(0, "weft_access_denied_total", "wrong_secret") >= Some(5.0);
    agents.wait_until("the failures are counted", is_counted)
}

/// nvmet as an external drive that demands another hash function of each agent.
pub(super) fn nvmet_target(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    // nvmet counts the exchange against the keep-alive timeout.
    let fabric = FabricConfig {
        keep_alive_ms: 60_000,
        ..FabricConfig::default()
    };
    let agents = cluster_with(program, folder.path(), 3, fabric)?;
    let secrets = &agents.weft_json(&["host", "secret", "generate", "nqn.unused", "--mutual"])?["secrets"];
    let (secret, ctrl_secret) = (text(&secrets["host"])?, text(&secrets["controller"])?);
    let listed = agents.weft_json(&["drive", "secret", "hosts"])?;
    let mut hosts = String::new();
    for (number, (hash, group)) in TARGET_ALGORITHMS.into_iter().enumerate() {
        hosts += &format!("{},{hash},{group} ", text(&listed[number]["host"])?);
    }
    let variables = [
        ("HOSTS", &*hosts),
        ("SECRET", &secret),
        ("CTRL_SECRET", &ctrl_secret),
    ];
    let nvmet = Nvmet::boot_with(256, true, &variables)?;
    let address = format!("127.0.0.1:{}", nvmet.port);
    let add = |secrets: Option<[&str; 2]>| {
        let files = secrets
            .map(|secrets| secret_files(folder.path(), secrets))
            .transpose()?;
        let mut arguments = vec![
            "drive",
            "add",
            "--nvme-tcp",
            &address,
            "--subnqn",
            nvmet.subnqn,
            "--nsid",
            "1",
        ];
        arguments.extend(files.iter().flatten().map(String::as_str));
        agents.weft_ok(&arguments)
    };
    for (secrets, reason) in [
        (None, "requires authentication"),
        (
            Some([PLAIN_SECRETS[0], &ctrl_secret]),
            "rejected the host's authentication",
        ),
        (Some([&secret, PLAIN_SECRETS[0]]), "failed to authenticate itself"),
    ] {
        let refusal = add(secrets)
            .err()
            .context("a drive was added without its secrets")?;
        ensure!(refusal.to_string().contains(reason), "not `{reason}`: {refusal}");
        println!("refused, as it must be: {reason}");
    }
    add(Some([&secret, &ctrl_secret]))?;
    // A registration is a command on an I/O queue of the agent's own association.
    for (agent, (hash, group)) in agents.list.iter().zip(TARGET_ALGORITHMS) {
        agents.wait_until(
            &format!("an agent is registered with {hash} and {group}"),
            |agents| {
                let shown = agents.weft_json(&["node", "show", &agent.config.name]);
                shown.is_ok_and(|shown| shown["live"]["drives"]["d4"]["standing"] == "registered")
            },
        )?;
        println!("registered with {hash} and {group}");
    }
    nvmet.stop()
}
