//! The shell commands with which a Linux host connects.
//!
//! A secret on a command line shows in every user's list of processes. nvme-cli can read one from its JSON file instead, but
//! replaces that secret by what it finds on the host's other paths (libnvme 1.13, `nvme_scan_ctrl`). So a host with a secret
//! connects by a shell builtin that writes to the kernel's `/dev/nvme-fabrics`, and the file serves only the next boot.

use std::net::SocketAddr;

use weft_message::shell_word;
use weft_proto::fabrics::TransportType;
use weft_proto::id::ClusterId;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;
use weft_state::secrets::{Kind, Kinds, SecretSet};

/// The IANA port of NVMe/TCP.
const NVME_TCP_PORT: u16 = 4420;

/// The kernel's names for the options `-k 5 -c 2 -l -1`.
const TIMEOUTS: &str = "keep_alive_tmo=5,reconnect_delay=2,ctrl_loss_tmo=-1";

/// Linux shows each path's secrets to all users.
const HIDE_SECRETS: &str = "chmod -f 600 /sys/class/nvme/*/dhchap_*secret || true";

/// Returns the name of the shell variable that stands for a secret in commands.
#[must_use]
pub fn secret_variable(kind: Kind) -> &'static str {
    match kind {
        Kind::Host => "DHCHAP_SECRET",
        Kind::Controller => "DHCHAP_CTRL_SECRET",
        Kind::TlsPsk => "TLS_KEY",
    }
}

fn reference(kind: Kind) -> String {
    format!("\"${}\"", secret_variable(kind))
}

/// Returns the options of `nvme connect` for these secrets.
pub(super) fn connect_options(secrets: &Kinds, host: &Nqn, subnqn: &Nqn) -> String {
    let options = secrets.iter().map(|kind| match kind {
        Kind::Host => format!(" --dhchap-secret {}", reference(*kind)),
        Kind::Controller => format!(" --dhchap-ctrl-secret {}", reference(*kind)),
        // Without the serial, Linux takes at each reconnect any key whose identity begins with the host's and the
        // subsystem's NQN. That may be a former key, or the key of a volume with a longer name.
        Kind::TlsPsk => format!(" --tls_key {} --tls", key_serial(host, subnqn)),
    });
    options.collect()
}

/// Returns the command that derives the TLS key for one subsystem, and prints its identity.
fn check_key_line(host: &Nqn, subnqn: &Nqn) -> String {
    format!(
        "nvme check-tls-key --keydata {} --hostnqn '{}' --subsysnqn {} --identity 1",
        reference(Kind::TlsPsk),
        host.as_str().replace('\'', r"'\''"),
        shell_word(&subnqn.to_string())
    )
}

/// Returns a shell word that expands to the kernel's serial of the subsystem's TLS key, or to an empty string if the key is
/// missing.
///
/// A line of `/proc/keys` ends with the identity and the key's length, which is 0 for a revoked key.
fn key_serial(host: &Nqn, subnqn: &Nqn) -> String {
    let check = check_key_line(host, subnqn);
    format!(r#""$(grep -F " $({check}): " /proc/keys | awk '$NF {{print "0x" $1; exit}}')""#)
}

/// Returns the command that inserts the TLS key into the kernel's keyring, unless the key is already there. nvme-cli would
/// revoke the existing key, and the paths that use that key could not reconnect.
pub(super) fn insert_key_line(host: &Nqn, subnqn: &Nqn) -> String {
    let check = check_key_line(host, subnqn);
    format!("test -n {} || {check} --insert", key_serial(host, subnqn))
}

/// Returns those of the two `options` for the header and the data digest that a path over `transport` needs.
fn digest_options(transport: TransportType, digests: Digests, options: [&str; 2]) -> String {
    let wanted = options.into_iter().zip([digests.header, digests.data]);
    wanted
        .filter_map(|(option, is_wanted)| (is_wanted && transport.is_tcp()).then_some(option))
        .collect()
}

pub(super) fn connect_line(
    transport: TransportType,
    address: &str,
    subnqn: &Nqn,
    digests: Digests,
) -> String {
    // `nvme connect` takes an IPv6 address without brackets.
    let (host, port) = match address.parse::<SocketAddr>() {
        Ok(address) => (address.ip().to_string(), address.port()),
        Err(_) => (address.to_owned(), NVME_TCP_PORT),
    };
    let host = shell_word(&host);
    let subnqn = shell_word(&subnqn.to_string());
    let digests = digest_options(transport, digests, [" -g", " -G"]);
    format!("nvme connect -t {transport} -a {host} -s {port} -n {subnqn} -k 5 -c 2 -l -1{digests}")
}

/// Returns the assignments of the secrets' variables.
pub(super) fn assignments(secrets: &SecretSet) -> impl Iterator<Item = String> {
    secrets
        .iter()
        .map(|(kind, secret)| format!("{}={}", secret_variable(*kind), secret.expose()))
}

/// Returns `line` with `secrets` in place of their variables.
pub(super) fn with_values(line: &str, secrets: &SecretSet) -> String {
    secrets.iter().fold(line.to_owned(), |line, (kind, secret)| {
        line.replace(&reference(*kind), secret.expose())
    })
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn stored_file(cluster: ClusterId) -> String {
    format!("weft-{}.json", &cluster.to_string()[..8])
}

/// Returns the command that takes the host secret from where [`store_lines`] has put it, unless its variable is set.
pub(super) fn load_line(cluster: ClusterId) -> String {
    let file = stored_file(cluster);
    format!(
        r#"test -n "$DHCHAP_SECRET" || DHCHAP_SECRET=$(grep -o 'DHHC-.:[^"]*' /etc/nvme/{file} | tail -n 1)"#
    )
}

/// Returns the commands that store the host secret where `nvme connect-all` finds it after a reboot.
pub(super) fn store_lines(cluster: ClusterId, host: &Nqn) -> [String; 2] {
    let file = stored_file(cluster);
    let name = quoted(&serde_json::Value::from(host.as_str()).to_string());
    [
        format!(
            r#"(umask 077; : "${{DHCHAP_SECRET:?}}"; printf '[{{"hostnqn": %s, "hostid": "%s", "dhchap_key": "%s"}}]\n' {name} "$(cat /etc/nvme/hostid)" "$DHCHAP_SECRET" > /etc/nvme/{file})"#
        ),
        format!(
            r#"(cd /etc/nvme; test -e config.json || ln -sf {file} config.json; test config.json -ef {file} || echo "for the next boot, add the dhchap_key of /etc/nvme/{file} to /etc/nvme/config.json")"#
        ),
    ]
}

/// Returns the commands that open a path to each of `addresses` with DH-HMAC-CHAP.
pub(super) fn kernel_lines(
    transport: TransportType,
    addresses: &[SocketAddr],
    subnqn: &Nqn,
    host: &Nqn,
    kinds: &Kinds,
    digests: Digests,
) -> Vec<String> {
    let digests = digest_options(transport, digests, [",hdr_digest", ",data_digest"]);
    let mut secrets = "dhchap_secret=$DHCHAP_SECRET".to_owned();
    if kinds.contains(&Kind::Controller) {
        secrets += ",dhchap_ctrl_secret=$DHCHAP_CTRL_SECRET";
    }
    let names = quoted(&format!("nqn={},hostnqn={},", subnqn.as_str(), host.as_str()));
    let line = |address: &SocketAddr| {
        let path = format!(
            "transport={transport},traddr={},trsvcid={}",
            address.ip(),
            address.port()
        );
        format!(r#"printf %s "{path},$OPTIONS" > /dev/nvme-fabrics"#)
    };
    let options = format!(r#"OPTIONS={names}"hostid=$(cat /etc/nvme/hostid),{TIMEOUTS}{digests},{secrets}""#);
    let first = [format!("modprobe nvme-{transport}"), options];
    first
        .into_iter()
        .chain(addresses.iter().map(line))
        .chain([HIDE_SECRETS.to_owned()])
        .collect()
}

/// Returns a command that replaces each path of `host` to the cluster by one with the secret. Each new path works before
/// the old one goes, so I/O continues. Linux shows a path's data digest only as `stable_writes` of its device.
pub(super) fn replace_paths(cluster: ClusterId, host: &Nqn) -> String {
    format!(
        r#"(set -e; cd /sys/class/nvme; for old in *; do
  test "$(cat $old/hostnqn 2> /dev/null)" = {host} || continue
  case $(cat $old/subsysnqn) in nqn.2026-11.io.weft:{cluster}:*) ;; *) continue ;; esac
  digests=; test $(cat $old/transport) != tcp || digests=,hdr_digest$(grep -qs 1 $old/nvme*/queue/stable_writes && echo ,data_digest || true)
  exec 3<> /dev/nvme-fabrics
  printf %s "transport=$(cat $old/transport),$(sed 's/,src_addr=[^,]*//' $old/address),nqn=$(cat $old/subsysnqn),hostnqn=$(cat $old/hostnqn),hostid=$(cat $old/hostid),nr_io_queues=$(($(cat $old/queue_count) > 1 ? $(cat $old/queue_count) - 1 : 1)),duplicate_connect,{TIMEOUTS}$digests,dhchap_secret=$DHCHAP_SECRET" >&3
  new=nvme$(sed 's/^instance=//; s/,.*//; q' <&3)
  test -e $new/dhchap_secret || {{ echo 1 > $new/delete_controller; echo "this kernel has no NVMe authentication; use --from"; exit 1; }}
  {HIDE_SECRETS}
  until cat $new/nvme*/ana_state > /dev/null 2>&1; do sleep 0.1; done
  echo 1 > $old/delete_controller
done; echo "all paths have the secret")"#,
        host = quoted(host.as_str())
    )
}
