//! The parts of a libvirt domain that give a guest its volumes. Needs no cluster.

use serde::Serialize;

use crate::qemu::{self, Drive};
use crate::{Error, Result, validate};

/// Elements to merge into a domain's XML.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Domain {
    /// Children of `<domain>`.
    pub xml: String,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

/// Returns the elements for a guest with these drives.
///
/// # Errors
/// `Invalid` if there is no drive, or a path is not UTF-8 or has a control character.
pub fn domain(drives: &[Drive]) -> Result<Domain> {
    if drives.is_empty() {
        return Err(Error::invalid("at least one socket is required"));
    }
    let (mut disks, mut arguments, mut number) = (String::new(), String::new(), 0);
    for (index, drive) in drives.iter().enumerate() {
        match drive {
            Drive::VhostUser(socket) => {
                let (path, name) = (escape(validate::path(socket)?)?, disk_name(number));
                number += 1;
                disks += &format!(
                    "  <disk type='vhostuser' device='disk'>\n    <driver name='qemu' type='raw'/>\n    \
                     <source type='unix' path='{path}'>\n      <reconnect enabled='yes' timeout='1'/>\n    </source>\n    \
                     <target dev='{name}' bus='virtio'/>\n  </disk>\n"
                );
            }
            // libvirt has no element for it.
            Drive::VfioUser(socket) => {
                let device = escape(&qemu::device(&format!("weft{index}"), socket)?.to_string())?;
                arguments += &format!("  <qemu:arg value='-device'/>\n  <qemu:arg value='{device}'/>\n");
            }
        }
    }
    let mut xml =
        "<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n</memoryBacking>\n".to_owned();
    if !disks.is_empty() {
        xml += &format!("<devices>\n{disks}</devices>\n");
    }
    if !arguments.is_empty() {
        xml += &format!(
            "<qemu:commandline xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>\n{arguments}</qemu:commandline>\n"
        );
    }
    Ok(Domain {
        xml,
        warnings: qemu::warnings(drives),
    })
}

/// Returns vda to vdz, vdaa and so on.
fn disk_name(number: usize) -> String {
    let before = if number < 26 {
        "vd".to_owned()
    } else {
        disk_name(number / 26 - 1)
    };
    format!("{before}{}", char::from(b'a' + (number % 26) as u8))
}

/// Returns `text` for an attribute in single quotes.
fn escape(text: &str) -> Result<String> {
    if text.chars().any(char::is_control) {
        return Err(
            Error::invalid(format!("path {text:?} has a control character")).with_hint("choose another path")
        );
    }
    Ok(text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('\'', "&apos;"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_text_and_disks_have_names_of_their_own() {
        let xml = domain(&[
            Drive::VfioUser("/run/it's".into()),
            Drive::VhostUser("/run/a&'<b".into()),
        ])
        .unwrap()
        .xml;
        assert!(
            xml.contains("path='/run/a&amp;&apos;&lt;b'") && xml.contains("dev='vda'"),
            "{xml}"
        );
        assert!(xml.contains(r#""path":"/run/it&apos;s""#), "{xml}");
        assert_eq!([25, 26, 53].map(disk_name), ["vdz", "vdaa", "vdbb"]);
        assert!(domain(&[Drive::VhostUser("/run/a\n".into())]).is_err());
    }
}
