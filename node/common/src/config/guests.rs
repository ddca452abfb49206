//! The table `[guests]`: the vfio-user sockets of this server.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use weft_client::adapter_protocol::CONTROL_SOCKET;

/// Where guests' sockets may be, and who may connect to them. Whoever connects has full access to the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GuestsConfig {
    /// The directories under which a secure cluster creates sockets.
    pub socket_directories: Vec<PathBuf>,
    /// The sockets' owner: a name from `/etc/passwd`, or a number. By default the agent's user.
    pub socket_owner: Option<Account>,
    /// The sockets' group: a name from `/etc/group`, or a number.
    pub socket_group: Option<Account>,
    /// The sockets' permissions in octal, such as `"0660"`.
    pub socket_mode: String,
    /// The control socket of this server's adapter, whose guests the agent's metrics cover.
    #[serde(skip_serializing_if = "is_usual_socket")]
    pub adapter_socket: PathBuf,
}

fn is_usual_socket(path: &std::path::Path) -> bool {
    path.as_os_str() == CONTROL_SOCKET
}

/// A user or a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "a name, or a numeric ID")]
pub enum Account {
    /// By its ID.
    Id(u32),
    /// By its name, or its ID as text.
    Name(String),
}

impl Default for GuestsConfig {
    fn default() -> Self {
        Self {
            socket_directories: vec!["/run/weft".into()],
            socket_owner: None,
            socket_group: None,
            socket_mode: "0600".to_owned(),
            adapter_socket: CONTROL_SOCKET.into(),
        }
    }
}

impl GuestsConfig {
    pub(super) const KEYS: &[&str] = &[
        "socket_directories",
        "socket_owner",
        "socket_group",
        "socket_mode",
        "adapter_socket",
    ];

    /// The permission bits.
    pub fn mode(&self) -> anyhow::Result<u32> {
        let mode = u32::from_str_radix(&self.socket_mode, 8).ok();
        mode.filter(|mode| *mode <= 0o777).with_context(|| {
            format!(
                "guests.socket_mode is {:?}, expected octal permissions such as \"0660\"",
                self.socket_mode
            )
        })
    }

    /// The IDs of the owner and the group. Names are looked up on each call, since the package that creates them may be
    /// installed after the agent has started.
    pub(crate) fn ids(&self) -> anyhow::Result<(Option<u32>, Option<u32>)> {
        let resolve = |account: &Option<Account>, key, file| {
            let id = account.as_ref().map(|account| account.id(file));
            id.transpose().context(key)
        };
        Ok((
            resolve(&self.socket_owner, "guests.socket_owner", "/etc/passwd")?,
            resolve(&self.socket_group, "guests.socket_group", "/etc/group")?,
        ))
    }
}

impl Account {
    fn id(&self, file: &str) -> anyhow::Result<u32> {
        let id = match self {
            Self::Id(id) => *id,
            Self::Name(name) => {
                let entries = std::fs::read(file).unwrap_or_default();
                find_id(&String::from_utf8_lossy(&entries), name)
                    .or_else(|| name.parse().ok())
                    .with_context(|| {
                        format!("{name:?} is not in {file}; create it, or give its numeric ID")
                    })?
            }
        };
        ensure!(id != u32::MAX, "{id} is not a valid ID");
        Ok(id)
    }
}

/// Both files have lines that begin with `NAME:PASSWORD:ID`.
fn find_id(entries: &str, name: &str) -> Option<u32> {
    entries.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next()? == name).then(|| fields.nth(1)?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn accounts_are_names_or_numbers_and_the_mode_is_octal() {
        let parse = |keys: &str| Config::parse(&format!("name = 'n'\ndata_dir = '/x'\n[guests]\n{keys}"));
        let guests = parse("socket_owner = 'root'\nsocket_group = 107\nsocket_mode = '660'")
            .unwrap()
            .guests;
        assert_eq!(guests.ids().unwrap(), (Some(0), Some(107)));
        assert_eq!(guests.mode().unwrap(), 0o660);
        let unknown = parse("socket_group = 'no such group'")
            .unwrap()
            .guests
            .ids()
            .unwrap_err();
        weft_message::assert_says!(
            format!("{unknown:#}"),
            "^guests.socket_group: \"no such group\" is not in /etc/group"
        );
        for mode in ["0680", "4600", "rw", ""] {
            let error = parse(&format!("socket_mode = '{mode}'")).unwrap_err();
            weft_message::assert_says!(error, "expected octal");
        }
    }
}
