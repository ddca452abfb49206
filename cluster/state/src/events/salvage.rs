//! The events of a salvage.

use weft_proto::units::format_bytes;

use crate::ClusterMap;
use crate::map::salvage::{Outcome, SalvageState};

/// Returns the kind and the predicate of the event that leads from `old` to `new`, if there is one. Dry runs have none.
pub(super) fn change(
    map: &ClusterMap,
    old: &SalvageState,
    new: &SalvageState,
) -> Option<(&'static str, String)> {
    if let Some(request) = new.ordered().filter(|_| old.requests != new.requests) {
        let drives = request.drives.iter().filter_map(|drive| map.drives.get(drive));
        let drives: Vec<&str> = drives.map(|drive| drive.name.as_str()).collect();
        let predicate = match drives[..] {
            [] => "is being salvaged".to_owned(),
            _ => format!("is being salvaged without {}", drives.join(", ")),
        };
        return Some(("salvage_started", predicate));
    }
    let lost_bytes = |state: &SalvageState| state.loss.as_ref().map_or(0, |loss| loss.lost_bytes);
    let completed = new.completed.as_ref();
    match completed.filter(|(request, _)| !request.dry_run && old.completed != new.completed) {
        Some((_, Outcome::Done(loss))) => {
            let mut predicate = format!("was salvaged; {} of it is lost", format_bytes(loss.lost_bytes));
            if loss.recent_writes_may_be_missing {
                predicate += ", and writes after its last checkpoint may have vanished without a trace";
            }
            Some(("volume_salvaged", predicate))
        }
        Some((_, Outcome::Failed(reason))) => Some(("salvage_failed", format!("was not salvaged: {reason}"))),
        None => (lost_bytes(old) > 0 && lost_bytes(new) == 0).then(|| {
            let predicate = "has no lost blocks any more: all were written or trimmed";
            ("lost_blocks_cleared", predicate.to_owned())
        }),
    }
}
