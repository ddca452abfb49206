//! The checks of drives.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};

use super::check::{Code, Findings, Severity, list};
use crate::ClusterMap;
use crate::map::{Drive, DriveCondition, DriveHome, DriveState, NodeState, Origin};
use crate::report::Reports;

/// Checks every drive. `used_mib` returns the space that keeps a drive from being removed, if that is known.
pub(super) fn check(
    map: &ClusterMap,
    reports: &Reports,
    used_mib: impl Fn(DriveId) -> Option<u64>,
    found: &mut Findings,
) {
    let mut cut_off: BTreeMap<DriveId, Vec<&str>> = BTreeMap::new();
    let mut left_out = BTreeSet::new();
    for (node, report) in reports
        .iter()
        .filter_map(|(id, report)| Some((map.nodes.get(id)?, report)))
    {
        for drive in report.drives.unreachable.iter().filter(|_| !node.witness) {
            cut_off.entry(*drive).or_default().push(&node.name);
        }
        for device in &report.drives.left_out {
            let drive = device.drive.and_then(|drive| map.drives.get(&drive));
            let subject = drive.map_or(&node.name, |drive| &drive.name);
            let detail = format!("{} on {}: {}", device.path, node.name, device.reason);
            let action = "remove the cause, or check that the path leads to the right device; Weft does not write to it meanwhile";
            found.add(Code::DriveLeftOut, Severity::Warning, subject, &detail, action);
            left_out.extend(device.drive);
        }
    }
    for drive in map
        .drives
        .values()
        .filter(|drive| drive.state != DriveState::Removed)
    {
        let name = &drive.name;
        if drive.state == DriveState::Offline && left_out.contains(&drive.id) {
            continue;
        }
        if !map.in_service(drive) {
            check_missing(map, drive, used_mib(drive.id), found);
            continue;
        }
        if map.is_outdated(drive) {
            let action = "stop no other node until `weft scrub status` shows that the scrubs have finished";
            found.add(Code::DriveOutdated, Severity::Warning, name, "", action);
        }
        if let Some(nodes) = cut_off.get(&drive.id) {
            let detail = format!("from {}", list(nodes.iter().copied()));
            let action = format!("check the network and the firewall between these nodes and {name}");
            found.add(Code::DrivePathDown, Severity::Warning, name, &detail, &action);
        }
        if drive.condition == DriveCondition::Slow {
            let action =
                format!("check the drive and its link; to replace it, run `weft drive drain {name}`");
            found.add(Code::DriveSlow, Severity::Warning, name, "", &action);
        }
        if let Some(warning) = reports
            .values()
            .find_map(|report| report.drives.smart_warnings.get(&drive.id))
        {
            let action =
                format!("check it with `nvme smart-log`; to replace it, run `weft drive drain {name}`");
            found.add(Code::DriveSmart, Severity::Warning, name, warning, &action);
        }
        if let Some(refusal) = reports
            .values()
            .find_map(|report| report.drives.refused_media.get(&drive.id))
        {
            let action = "do as the refusal says, or restore `class` in the agent's configuration; the agent tries again each minute";
            found.add(Code::DriveClassRefused, Severity::Warning, name, refusal, action);
        }
        let budget = map.policy.drive_error_budget;
        if budget > 0 && drive.errors > budget {
            let detail = format!("{} errors, {budget} allowed", drive.errors);
            let action =
                format!("replace it: `weft drive drain {name} --wait`, then `weft drive remove {name}`");
            found.add(Code::DriveErrors, Severity::Warning, name, &detail, &action);
        }
        check_leaving(drive, used_mib(drive.id), found);
    }
}

fn check_missing(map: &ClusterMap, drive: &Drive, used_mib: Option<u64>, found: &mut Findings) {
    let name = &drive.name;
    let is_home_down = match drive.home {
        DriveHome::Node(node) => map.nodes.get(&node).is_none_or(|node| {
            node.state == NodeState::Down || node.fitness.is_unreachable && drive.state == DriveState::Online
        }),
        DriveHome::ThirdParty { .. } => false,
    };
    let (code, repair) = match (drive.state, &drive.home) {
        (DriveState::Failed, _) => (
            Code::DriveFailed,
            "add a replacement with `weft drive add`, unless that is done".to_owned(),
        ),
        // The node's check covers its drives.
        _ if is_home_down => return,
        (DriveState::Online, DriveHome::ThirdParty { address, .. }) => (
            Code::DriveUnreachable,
            format!("check the target at {address} and the network to it"),
        ),
        (DriveState::Online, DriveHome::Node(_)) => (
            Code::DriveUnreachable,
            "check the drive, and the network to its node".to_owned(),
        ),
        _ => (Code::DriveAbsent, "reconnect the drive".to_owned()),
    };
    let (detail, next) = match used_mib {
        Some(0) => ("holds no data", format!("`weft drive remove {name}` removes it")),
        _ if drive.is_leaving() => (
            "to be rebuilt",
            format!("after the rebuild (`weft rebuild watch`), `weft drive remove {name}` removes it"),
        ),
        _ => ("", format!("if it is gone for good, run `weft drive out {name}`")),
    };
    found.add(
        code,
        Severity::Warning,
        name,
        detail,
        &format!("{repair}; {next}"),
    );
}

fn check_leaving(drive: &Drive, used_mib: Option<u64>, found: &mut Findings) {
    let name = &drive.name;
    // The leader takes back its own mark as soon as the drive returns.
    if drive.out == Some(Origin::Operator) {
        let action = format!(
            "`weft drive in {name}` uses it again; once it is empty, `weft drive remove {name}` removes it"
        );
        found.add(Code::DriveOut, Severity::Warning, name, "", &action);
    } else if drive.draining.is_some() && used_mib == Some(0) {
        let action = format!("run `weft drive remove {name}`");
        found.add(Code::DriveDrained, Severity::Note, name, "", &action);
    } else if drive.draining.is_some() {
        let detail = used_mib.map(|mib| format!("{} left", format_bytes(mib * MIB)));
        let action = "follow the drain with `weft rebuild watch`";
        found.add(
            Code::DriveDraining,
            Severity::Note,
            name,
            &detail.unwrap_or_default(),
            action,
        );
    }
}
