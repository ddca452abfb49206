//! QEMU (10.1 or later) options and QMP commands for volumes that are attached with vfio-user. Needs no cluster.

use std::path::Path;

use serde::Serialize;
use serde_json::{Value, json};

use crate::{Error, Result, validate};

/// Guest memory in MiB where the caller names none.
pub const DEFAULT_MEMORY_MIB: u32 = 1024;

/// Options for QEMU's command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Options {
    /// Each option with its value, quoted for a shell.
    #[serde(rename = "qemu")]
    pub arguments: Vec<String>,
}

/// A QMP command that hot-plugs a drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HotPlug {
    /// The `device_add` command, ready to send to QEMU's monitor.
    #[serde(rename = "qmp")]
    pub command: Value,
}

/// Returns the options for a guest with one drive for each socket, in boot order. vfio-user requires shared guest
/// memory, so they define the memory too.
///
/// # Errors
/// `Invalid` if there is no socket, or a path is not UTF-8.
pub fn options(sockets: &[impl AsRef<Path>], memory_mib: u32) -> Result<Options> {
    if sockets.is_empty() {
        return Err(Error::invalid("at least one vfio-user socket is required"));
    }
    let mut arguments = vec![
        format!("-m {memory_mib}"),
        format!("-object memory-backend-memfd,id=weft-memory,size={memory_mib}M,share=on"),
        "-machine q35,memory-backend=weft-memory".to_owned(),
    ];
    for (index, socket) in sockets.iter().enumerate() {
        let mut device = device(&format!("weft{index}"), socket.as_ref())?;
        // QEMU uses boot index 0 for a kernel given on its command line.
        device["bootindex"] = (index + 1).into();
        // QEMU accepts this device only as JSON, which is single-quoted for the shell.
        arguments.push(format!("-device '{}'", device.to_string().replace('\'', r"'\''")));
    }
    Ok(Options { arguments })
}

/// Returns the command that plugs a socket's drive into the `pcie-root-port` with the ID `port`. The device is named
/// after the port.
///
/// # Errors
/// `Invalid` if the path is not UTF-8.
pub fn hot_plug(socket: &Path, port: &str) -> Result<HotPlug> {
    let mut device = device(&format!("weft-{port}"), socket)?;
    device["bus"] = port.into();
    Ok(HotPlug {
        command: json!({ "execute": "device_add", "arguments": device }),
    })
}

fn device(id: &str, socket: &Path) -> Result<Value> {
    Ok(json!({
        "driver": "vfio-user-pci",
        "id": id,
        "socket": { "type": "unix", "path": validate::path(socket)? },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_share_guest_memory_and_name_every_socket() {
        let options = options(&["/run/a", "/run/it's"], 512).unwrap().arguments;
        assert!(options[1].contains("memory-backend-memfd") && options[1].contains("share=on"));
        assert!(options[3].contains(r#""path":"/run/a""#));
        assert!(
            options[3].contains(r#""bootindex":1"#) && options[4].contains(r#""bootindex":2"#),
            "a kernel given to QEMU takes index 0"
        );
        assert!(options[4].contains(r"/run/it'\''s"), "{}", options[4]);
    }

    #[test]
    fn options_need_a_socket() {
        assert!(options(&[] as &[&str], 512).is_err());
    }

    #[test]
    fn a_hot_plugged_drive_is_named_after_its_port() {
        let command = hot_plug(Path::new("/run/a"), "p1").unwrap();
        let socket = json!({ "type": "unix", "path": "/run/a" });
        let device = json!({ "driver": "vfio-user-pci", "id": "weft-p1", "bus": "p1", "socket": socket });
        assert_eq!(
            serde_json::to_value(command).unwrap(),
            json!({ "qmp": { "execute": "device_add", "arguments": device } })
        );
    }
}
