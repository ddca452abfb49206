//! What a user gets who gives no option: no stranger gets in, and nothing private is left open.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use weft_node::local_cluster::Agents;

use crate::common::{agents, binary, expect_refusal, folder, run, secure_cluster};
use crate::recovery::{kill_all, lose_data_dir, start_all, wait_for_catalogs};

/// Returns the paths at and below `path` that give a right to other users.
fn open_to_others(path: &Path) -> Vec<String> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let mut found = Vec::from_iter(entries.flat_map(|entry| open_to_others(&entry.path())));
    found.extend(
        path.metadata()
            .ok()
            .filter(|own| own.mode() & 0o077 != 0)
            .map(|_| path.display().to_string()),
    );
    found
}

fn init(agents: &Agents, options: &str) -> String {
    format!(
        "init --name c --agent {} {options}",
        agents.control_addresses()[0]
    )
    .trim()
    .to_owned()
}

#[test]
fn a_new_cluster_is_secure_and_no_command_takes_an_open_one_at_its_address_for_it() {
    let folder = folder();
    let mut agents = agents(folder.path(), 1, 96);
    run(&agents, &init(&agents, ""));
    assert_eq!(run(&agents, "security status")["phase"], "required");
    let stranger = tempfile::tempdir().unwrap();
    let as_stranger = |agents: &Agents, line: &str| {
        let mut command = agents.command(&Vec::from_iter(line.split(' ')));
        command.env("XDG_CONFIG_HOME", stranger.path()).output().unwrap()
    };
    assert_eq!(as_stranger(&agents, "volume list").status.code(), Some(4));
    wait_for_catalogs(&agents, r#""is_secure":true"#);
    assert_eq!(open_to_others(&agents.list[0].config.data_dir), [""; 0]);

    kill_all(&mut agents);
    lose_data_dir(&agents, 0);
    start_all(&mut agents);
    let refused = as_stranger(&agents, &init(&agents, "--open --force"));
    let said = String::from_utf8_lossy(&refused.stderr);
    weft_message::assert_says!(said, "has the label of a secure cluster");
    agents.destroy(0).unwrap();
    fs::File::create(&agents.list[0].config.drives[0].path)
        .unwrap()
        .set_len(96 << 20)
        .unwrap();
    start_all(&mut agents);
    assert!(as_stranger(&agents, &init(&agents, "--open")).status.success());
    let image = folder.path().join("image");
    fs::write(&image, vec![7; 1 << 20]).unwrap();
    expect_refusal(
        &agents,
        &format!("volume import {} v --ec 1+0 --no-redundancy", image.display()),
        4,
        "secure",
    );
    assert_eq!(
        as_stranger(&agents, "--json volume list").stdout.trim_ascii(),
        b"[]"
    );
}

#[test]
fn a_scrape_job_is_refused_before_it_leaves_anything_behind() {
    let folder = folder();
    let agents = secure_cluster(folder.path(), 1, 96);
    let file = folder.path().join("notes");
    fs::write(&file, "not a certificate").unwrap();
    let line = format!("metrics scrape-job --ca-file {}", file.display());
    expect_refusal(&agents, &line, 1, "other things than certificates");
    fs::remove_file(&file).unwrap();
    assert_eq!(
        run(&agents, &line)["targets"][0],
        agents.list[0].config.metrics_listen.to_string()
    );
    expect_refusal(&agents, &line, 4, "weft credential revoke prometheus");
}

/// A server at 192.0.2.1, and with `other` a second machine on its network. Everything runs in new network namespaces.
const SERVER: &str = r#"
ip link set lo up
unshare --net sleep 600 & machine=$!
trap 'kill $machine $agent $prometheus' EXIT
wait_for() { for _ in $(seq 1200); do ! "$@" > /dev/null 2>&1 || return 0; sleep 0.1; done; "$@"; }
is_apart() { test "$(readlink /proc/$machine/ns/net)" != "$(readlink /proc/$$/ns/net)"; }
wait_for is_apart
other() { XDG_CONFIG_HOME=$PWD/other nsenter --target $machine --net "$@"; }
fails() { text=$1; shift; ! "$@" > said 2>&1 && grep -q "$text" said || { cat said; exit 1; }; }
ip link add own type veth peer name other netns $machine
ip address add 192.0.2.1/24 dev own
ip address add 192.0.2.9/24 dev own
ip link set own up
other sh -ec 'ip link set lo up; ip address add 192.0.2.2/24 dev other; ip link set other up'
export XDG_CONFIG_HOME=$PWD/own WEFT_CLUSTER=192.0.2.1:7420
truncate --size 256M drive
umask 0
./weft setup --no-start --name n1 --address 192.0.2.1 --drive drive --api --config agent.toml --data-dir data
./weft agent --config agent.toml 2> log & agent=$!
wait_for other curl --fail 192.0.2.1:9420/health
"#;

fn on_a_server(script: &str) {
    let folder = folder();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::copy(binary(), folder.path().join("weft")).unwrap();
    let mut shell = Command::new("unshare");
    shell
        .args(["--net", "bash", "-exc", &[SERVER, script].concat()])
        .env("NO_PROXY", "*")
        .env("no_proxy", "*");
    let output = shell.current_dir(folder.path()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stderr, output.stdout].concat())
    );
    assert_eq!(open_to_others(&folder.path().join("data")), [""; 0]);
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn an_agent_in_no_cluster_obeys_only_root_on_its_machine_and_callers_with_its_secret() {
    on_a_server(
        r#"
fails "Failed to connect" other curl 192.0.2.9:7420
for agent_address in 127.0.0.1:7420 192.0.2.1:7420; do
  fails secret setpriv --reuid 65534 --regid 65534 --clear-groups ./weft init --open --name c --agent $agent_address
  ./weft --json doctor --no-bandwidth --agent $agent_address > said || true
  grep -q n1 said
done
fails secret other ./weft init --name c --agent 192.0.2.1:7420
fails secret other ./weft recover --yes
echo 0123456789abcdefghij > wrong
fails secret other ./weft init --name c --agent 192.0.2.1:7420 --bootstrap-secret-file wrong
create() { other curl --fail-with-body --json "{\"agent\": \"192.0.2.1:7420\", \"name\": \"c\", $1}" 192.0.2.1:8420/api/v1/cluster; }
fails secret create '"secure": false'
fails TLS create "\"bootstrap_secret\": \"$(cat bootstrap-secret)\""
other ./weft init --name c --agent 192.0.2.1:7420 --bootstrap-secret-file bootstrap-secret
other ./weft volume list
fails "access denied" ./weft volume list
mkdir second
truncate --size 256M second/drive
./weft setup --no-start --name n2 --address 192.0.2.9 --drive second/drive --config second/agent.toml --data-dir second/data
sed -i 's/^control_on_loopback = true/control_on_loopback = false/' second/agent.toml
./weft agent --config second/agent.toml 2> second/log & agent="$agent $!"
fails secret other ./weft join --agent 192.0.2.9:7420 --bootstrap-secret-file bootstrap-secret
other ./weft join --agent 192.0.2.9:7420 --bootstrap-secret-file second/bootstrap-secret
"#,
    );
}

#[test]
#[ignore = "needs root, iproute2, curl and prometheus"]
fn the_metrics_of_a_new_cluster_need_the_token_of_the_printed_job() {
    on_a_server(
        r#"
./weft init --name c
./weft security authority > ca.pem
fails 403 other curl --fail 192.0.2.1:9420/metrics
fails 403 other curl --fail --cacert ca.pem https://192.0.2.1:9420/metrics
other curl --fail 192.0.2.1:9420/health
token=$(./weft credential token)
fails 403 other curl --fail --oauth2-bearer "$token" 192.0.2.1:9420/metrics
other curl --fail --cacert ca.pem --oauth2-bearer "$token" https://192.0.2.1:8420/api/v1/status
{ echo scrape_configs:; ./weft metrics scrape-job; } > prometheus.yml
nsenter --target $machine --net prometheus --config.file prometheus.yml --storage.tsdb.path tsdb --web.listen-address 127.0.0.1:9090 2> /dev/null & prometheus=$!
target_has() { other curl 127.0.0.1:9090/api/v1/targets | grep "$1"; }
wait_for target_has '"health":"up"'
./weft credential revoke prometheus
wait_for target_has "403 Forbidden"
./weft security set --private-metrics off
wait_for other curl --fail 192.0.2.1:9420/metrics
"#,
    );
}
