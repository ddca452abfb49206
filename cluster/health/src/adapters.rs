//! The check of managed adapters.

use weft_message::message;
use weft_state::ClusterMap;
use weft_state::fitness::Symptom;
use weft_state::report::Reports;

use super::check::{Code, Severity};
use super::findings::Findings;

/// Names the adapters that none of their probing nodes reaches.
pub(crate) fn check(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    for (name, adapter, probers) in map.probed_adapters() {
        let probers = probers.iter().filter_map(|node| reports.get(node));
        let symptoms = probers.map(|report| report.agent.silent_adapters.get(name));
        let Some(symptom) = symptoms.reduce(Option::and).flatten() else {
            continue;
        };
        let step = match symptom {
            Symptom::Refused => {
                message!("start adapter {name} on its server, with --manage-listen at that address")
            }
            _ => message!(
                "check that the server of adapter {name} runs, and that the nodes may connect to that address"
            ),
        };
        let action = message!("{step}; if the adapter is gone for good, run `weft adapter remove {name}`");
        let detail = format!("{}: {symptom}", adapter.address);
        found.add(Code::AdapterDown, Severity::Warning, name, &detail, &action);
    }
}
