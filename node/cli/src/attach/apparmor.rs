//! Whether AppArmor lets a libvirt domain connect to a guest's socket.
//!
//! libvirt writes no rule for such a socket. The package's rule admits each domain to the sockets that are named after the domain's
//! profile, and to no other. Where the kernel checks no connections, the listener does (`target/src/guest_peer.rs`).

use std::path::Path;

/// Exists where libvirt confines its domains with AppArmor.
const TEMPLATE: &str = "/etc/apparmor.d/libvirt/TEMPLATE.qemu";
const IS_ENABLED: &str = "/sys/module/apparmor/parameters/enabled";

/// The directories of `packaging/apparmor/weft-sockets`.
const DIRECTORIES: [&str; 2] = ["/run/weft-adapter", "/run/weft"];

/// Returns why AppArmor may keep a domain from this socket.
pub(crate) fn warning(socket: &Path) -> Option<String> {
    let confines =
        Path::new(TEMPLATE).exists() && std::fs::read(IS_ENABLED).is_ok_and(|flag| flag.starts_with(b"Y"));
    (confines && !is_admitted(socket)).then(|| {
        format!(
            "AppArmor may keep a libvirt domain from socket {}; attach the volume at {}/libvirt-UUID.NAME, with the UUID that \
             `virsh domuuid` prints",
            socket.display(),
            DIRECTORIES[0]
        )
    })
}

fn is_admitted(socket: &Path) -> bool {
    let name = socket.file_name().and_then(|name| name.to_str());
    let uuid = name.and_then(|name| name.strip_prefix("libvirt-")?.split_once('.'));
    let is_uuid = |text: &str| {
        text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && text.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f' | '-'))
    };
    DIRECTORIES
        .map(|known| Some(Path::new(known)))
        .contains(&socket.parent())
        && uuid.is_some_and(|(uuid, _)| is_uuid(uuid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_that_is_named_after_a_domain_is_admitted() {
        let uuid = "0abdf48e-8951-572c-9176-397f800b77c7";
        assert!(is_admitted(Path::new(&format!(
            "/run/weft-adapter/libvirt-{uuid}.vda"
        ))));
        for socket in [
            "/run/weft-adapter/vm1.sock".to_owned(),
            "/run/weft-adapter/libvirt-vm1.vda".to_owned(),
            format!("/run/weft-adapter/libvirt-{uuid}"),
            format!("/run/weft-adapter/libvirt-{}.vda", uuid.to_uppercase()),
            format!("/tmp/libvirt-{uuid}.vda"),
        ] {
            assert!(!is_admitted(Path::new(&socket)), "{socket}");
        }
    }
}
