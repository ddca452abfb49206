//! The checks of drives.

use std::collections::{BTreeMap, BTreeSet};

use weft_message::message;
use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};
use weft_state::map::{Drive, DriveCondition, DriveHome, DriveState, NodeState, Origin};
use weft_state::report::Reports;

use super::check::{Code, Severity, list};
use super::findings::Findings;
use super::fitness::link_name;
use super::outage::Outage;

/// Checks every drive.
pub(crate) fn check(outage: Outage<'_>, reports: &Reports, found: &mut Findings) {
    let map = outage.map;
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
            let action = "remove the cause, or check that the path leads to the right device; Weft does not write to the device meanwhile";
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
            let is_replaced = reports
                .values()
                .any(|report| report.drives.replaced.contains(&drive.id));
            check_missing(outage, drive, is_replaced, found);
            continue;
        }
        if map.is_outdated(drive) {
            let action =
                message!("stop no other node until `weft scrub status` shows that the scrubs have finished");
            found.add(Code::DriveOutdated, Severity::Warning, name, "", action);
        }
        if let Some(nodes) = cut_off.get(&drive.id) {
            let detail = format!("from {}", list(nodes.iter().copied()));
            let action = format!("check the network and the firewall between these nodes and {name}");
            let finding = found.add(Code::DrivePathDown, Severity::Warning, name, &detail, &action);
            if let Some(home) = map.home_node(drive) {
                finding.because([(Code::NodeUnreachable, home.name.clone())]);
                finding.because(
                    nodes
                        .iter()
                        .map(|from| (Code::LinkFault, link_name(from, &home.name))),
                );
            }
        }
        if reports
            .values()
            .any(|report| report.drives.refusing.contains(&drive.id))
        {
            let action = message!(
                "free the space behind a thin drive, or lift the write protection; to replace the drive, {}",
                outage.way_to_replace(drive)
            );
            found.add(Code::DriveReadOnly, Severity::Warning, name, "", &action);
        }
        if drive.condition == DriveCondition::Slow {
            let action = message!(
                "check the drive and its link; to replace the drive, {}",
                outage.way_to_replace(drive)
            );
            found.add(Code::DriveSlow, Severity::Warning, name, "", &action);
        }
        if let Some(warning) = reports
            .values()
            .find_map(|report| report.drives.smart_warnings.get(&drive.id))
        {
            let action = message!(
                "check the drive with `nvme smart-log`; to replace the drive, {}",
                outage.way_to_replace(drive)
            );
            found.add(Code::DriveSmart, Severity::Warning, name, warning, &action);
        }
        if reports
            .values()
            .any(|report| report.drives.unreserved.contains(&drive.id))
        {
            let action = "let the array admit only the drive's server to the LUN, and then give the agent's configuration \
                          a [[drive]] with that path and allow_unreserved = true";
            found.add(Code::DriveUnreserved, Severity::Warning, name, "", action);
        }
        let neighbour = reports
            .values()
            .find_map(|report| report.drives.on_one_disk.get(&drive.id));
        if let Some(other) = neighbour.and_then(|id| map.drives.get(id)) {
            let action = "drain and remove all but one drive of the disk; until then volumes survive fewer failures than \
                          health says";
            found.add(
                Code::DriveDiskShared,
                Severity::Warning,
                name,
                &format!("with {}", other.name),
                action,
            );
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
            let action = message!("replace the drive: {}", outage.way_to_replace(drive));
            found.add(Code::DriveErrors, Severity::Warning, name, &detail, &action);
        }
        check_leaving(drive, (outage.used_mib)(drive.id), found);
    }
}

fn check_missing(outage: Outage<'_>, drive: &Drive, is_replaced: bool, found: &mut Findings) {
    let map = outage.map;
    let name = &drive.name;
    let is_home_down = match drive.home {
        DriveHome::Node(node) => map.nodes.get(&node).is_none_or(|node| {
            node.state == NodeState::Down || node.fitness.is_unreachable && drive.state == DriveState::Online
        }),
        DriveHome::External { .. } => false,
    };
    let (code, repair) = match (drive.state, &drive.home) {
        (DriveState::Failed, _) if outage.is_needed(&[drive]) => (
            Code::DriveFailed,
            "if the drive still works, reconnect the drive and restart its agent".to_owned(),
        ),
        (DriveState::Failed, _) if is_replaced => (Code::DriveFailed, "a new drive has its place".to_owned()),
        (DriveState::Failed, _) => (Code::DriveFailed, "replace the drive, unless you have".to_owned()),
        // The node's check covers its drives.
        _ if is_home_down => return,
        (DriveState::Online, DriveHome::External { address, .. }) => (
            Code::DriveUnreachable,
            format!("check the target at {address} and the network to the target"),
        ),
        (DriveState::Online, DriveHome::Node(_)) => (
            Code::DriveUnreachable,
            "check the drive, and the network to its node".to_owned(),
        ),
        _ => (Code::DriveAbsent, "reconnect the drive".to_owned()),
    };
    let detail = if outage.is_empty(&[drive]) {
        "holds no data"
    } else if drive.is_leaving() {
        "to be rebuilt"
    } else {
        ""
    };
    let next = outage.unless_it_returns("drive", name, &[drive]);
    let action = outage
        .advice_after_recovery(&[drive])
        .unwrap_or(message!("{repair}; {next}"));
    found.add(code, Severity::Warning, name, detail, &action);
}

fn check_leaving(drive: &Drive, used_mib: Option<u64>, found: &mut Findings) {
    let name = &drive.name;
    // The leader takes back its own mark as soon as the drive returns.
    if drive.out == Some(Origin::Operator) {
        let action = message!(
            "to use the drive again, run `weft drive in {name}`; otherwise run `weft drive remove {name}` once the drive is empty"
        );
        found.add(Code::DriveOut, Severity::Warning, name, "", &action);
    } else if drive.draining.is_some() && used_mib == Some(0) {
        let action = message!("run `weft drive remove {name}`");
        found.add(Code::DriveDrained, Severity::Note, name, "", &action);
    } else if drive.draining.is_some() {
        let detail = used_mib.map(|mib| format!("{} left", format_bytes(mib * MIB)));
        let action = message!("follow the drain with `weft rebuild watch`");
        found.add(
            Code::DriveDraining,
            Severity::Note,
            name,
            &detail.unwrap_or_default(),
            action,
        );
    }
}
