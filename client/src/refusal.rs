//! Error messages for the metadata service's refusals, with names in place of IDs and with the way out.

use weft_proto::band::Geometry;
use weft_state::ClusterMap;
use weft_state::command::Refusal;
use weft_state::map::DomainLevel;

use crate::{Error, format_bytes, view};

/// Converts a refusal into an error, taking names from `map`.
pub(crate) fn to_error(refusal: &Refusal, map: &ClusterMap) -> Error {
    match refusal {
        Refusal::NodeIsDown(node) => Error::refused(format!("node {} is down", view::node_name(map, *node))),
        Refusal::NodeInUse {
            node,
            drives,
            volumes,
        } => Error::refused(format!(
            "node {} still has {drives} drives with data and owns {volumes} volumes",
            view::node_name(map, *node)
        ))
        .with_hint(
            "move its volumes with `weft volume move`; its drives must show nothing allocated in `weft drive list`",
        ),
        Refusal::DriveInUse { drive, used_mib } => Error::refused(format!(
            "drive {} holds {} of volume data, and Weft cannot drain a drive yet",
            map.drives
                .get(drive)
                .map_or_else(|| drive.to_string(), |drive| drive.name.clone()),
            format_bytes(*used_mib << 20)
        )),
        Refusal::VolumeTooLarge {
            geometry,
            size_bytes,
            max_bytes,
        } => Error::refused(format!(
            "{} exceeds the maximum size of a {geometry} volume, {}",
            format_bytes(*size_bytes),
            format_bytes(*max_bytes)
        )),
        Refusal::WouldShrink {
            size_bytes,
            current_bytes,
        } => Error::refused(format!(
            "volumes cannot shrink: the current size is {}, and the requested size is {}",
            format_bytes(*current_bytes),
            format_bytes(*size_bytes)
        )),
        refusal => Error::refused(refusal.to_string()),
    }
}

/// Explains that `geometry` needs more failure domains at `level` than the `domains` that have drives, and suggests an
/// erasure code that fits. The text is also a value in the JSON of `weft status`.
pub(crate) fn too_few_domains(geometry: Geometry, level: DomainLevel, domains: u32) -> Error {
    let unit = match level {
        DomainLevel::Drive => "drives",
        DomainLevel::Node => "servers with drives",
        DomainLevel::Rack => "racks with drives",
    };
    let error = Error::refused(format!(
        "a {geometry} volume needs {} {unit}, and there are {domains}",
        geometry.n()
    ));
    // The erasure codes that `docs/operating/install.md` recommends for each cluster size.
    let suggestion = match domains {
        0 | 1 => return error.with_hint("add some"),
        2 => "1+1",
        3 | 4 => "2+1",
        5 => "3+2",
        _ => "4+2",
    };
    error.with_hint(format!("add some, or say --ec {suggestion}"))
}
