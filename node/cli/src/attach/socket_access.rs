//! Whether the QEMU of this server's libvirt can connect to a guest's socket.
//!
//! libvirt does not change the owner of such a socket, and QEMU retries a vhost-user connection for ever. So the domain's
//! start would hang, with the reason only in QEMU's log.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use weft_message::shell_word;

/// The users under which distributions run QEMU unless `qemu.conf` names another.
const DEFAULT_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];

const WRITE: u32 = 2;
const SEARCH: u32 = 1;

/// The account under which libvirt runs QEMU.
struct User {
    name: String,
    id: u32,
    groups: Vec<u32>,
}

/// Returns why a domain with this socket would not start. Returns `None` also if this server has no libvirt, or the
/// caller may not see the socket.
pub(crate) fn warning(socket: &Path) -> Option<String> {
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let user = User::find(
        &read("/etc/libvirt/qemu.conf"),
        &read("/etc/passwd"),
        &read("/etc/group"),
    )?;
    let problem = user.obstacle(socket)?;
    Some(format!(
        "a libvirt domain with socket {} would hang or fail at its start: {problem}",
        socket.display()
    ))
}

impl User {
    fn find(qemu_conf: &str, passwd: &str, group: &str) -> Option<Self> {
        let (name, id, primary) = match setting(qemu_conf, "user") {
            Some(user) => account(passwd, &user),
            None => DEFAULT_USERS.iter().find_map(|user| account(passwd, user)),
        }?;
        let configured = setting(qemu_conf, "group");
        let mut groups = vec![primary];
        for line in group.lines() {
            if let [group, _, id, members] = line.split(':').collect::<Vec<_>>()[..]
                && (members.split(',').any(|member| member == name)
                    || configured
                        .as_deref()
                        .is_some_and(|wanted| names(wanted, group, id)))
            {
                groups.extend(id.parse::<u32>());
            }
        }
        Some(Self { name, id, groups })
    }

    fn may(&self, access: u32, file: &Metadata) -> bool {
        let bits = if file.uid() == self.id {
            file.mode() >> 6
        } else if self.groups.contains(&file.gid()) {
            file.mode() >> 3
        } else {
            file.mode()
        };
        self.id == 0 || bits & access != 0
    }

    /// Returns what keeps this user from connecting, and the way out.
    fn obstacle(&self, socket: &Path) -> Option<String> {
        let socket = match socket.canonicalize() {
            Ok(socket) => socket,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Some("it does not exist; attach the volume first".to_owned());
            }
            Err(_) => return None,
        };
        let name = shell_word(&self.name);
        if !self.may(WRITE, &socket.metadata().ok()?) {
            return Some(format!(
                "QEMU's user may not connect to it; start the adapter with `--socket-owner {name}` (OPTIONS in \
                 /etc/default/weft-adapter), or set guests.socket_owner of the agent that serves it"
            ));
        }
        let is_closed = |directory: &&Path| directory.metadata().is_ok_and(|found| !self.may(SEARCH, &found));
        let closed = socket.ancestors().skip(1).find(is_closed)?;
        Some(format!(
            "QEMU's user {name} may not enter {}; change that directory's permissions, or choose another path",
            closed.display()
        ))
    }
}

/// Returns a string of `qemu.conf`. The file as a whole is not TOML, but such a line is.
fn setting(qemu_conf: &str, key: &str) -> Option<String> {
    qemu_conf.lines().rev().find_map(|line| {
        let table: toml::Table = line.parse().ok()?;
        Some(table.get(key)?.as_str()?.to_owned())
    })
}

/// Whether a setting names this user or group. libvirt takes a name, a number, or `+` and a number.
fn names(setting: &str, name: &str, id: &str) -> bool {
    setting == name || setting.trim_start_matches('+') == id
}

/// Returns a user's name, ID and primary group.
fn account(passwd: &str, user: &str) -> Option<(String, u32, u32)> {
    passwd
        .lines()
        .find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [name, _, id, group, ..] if names(user, name, id) => {
                Some((name.to_owned(), id.parse().ok()?, group.parse().ok()?))
            }
            _ => None,
        })
}
