//! `weft metrics`.

use clap::Subcommand;
use weft_proto::metric::Metric;

use super::Session;

/// `weft metrics …`
#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// List every metric that an agent exports, with its type, unit, labels and meaning.
    List,
}

/// The metrics of the agent's process itself, without those of the crates that it runs.
pub const METRICS: &[Metric] = &{
    const AGENT: &[Metric] = weft_agent::metrics::METRICS;
    const COMMON: &[Metric] = weft_common::metrics::METRICS;
    let mut all = [AGENT[0]; AGENT.len() + COMMON.len()];
    let (agent, common) = all.split_at_mut(AGENT.len());
    agent.copy_from_slice(AGENT);
    common.copy_from_slice(COMMON);
    all
};

/// Every metric that an agent, an adapter or a CSI driver can export, by name.
#[must_use]
pub fn list() -> Vec<Metric> {
    let mut metrics = weft_agent::metrics::list();
    metrics.extend_from_slice(weft_adapter::METRICS);
    metrics.extend_from_slice(weft_csi::METRICS);
    metrics.sort_by_key(|metric| metric.name);
    metrics
}

impl Session {
    pub(super) fn list_metrics(&self) {
        let rows = list();
        self.output
            .rows(&["NAME", "KIND", "UNIT", "LABELS", "MEANING"], &rows, |metric| {
                vec![
                    metric.name.to_owned(),
                    metric.kind.to_string(),
                    metric.unit.to_owned(),
                    metric.labels.join(","),
                    metric.help.to_owned(),
                ]
            });
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::metric::Kind;

    use super::*;

    #[test]
    fn every_metric_has_a_name_of_its_own_for_its_kind_and_a_sentence() {
        let metrics = list();
        assert!(metrics.is_sorted_by(|one, next| one.name < next.name));
        for metric in metrics {
            assert!(metric.name.starts_with("weft_"), "{}", metric.name);
            let total = metric.name.ends_with("_total");
            assert_eq!(total, metric.kind == Kind::Counter, "{}", metric.name);
            let is_latency = metric.name.ends_with("_seconds");
            assert!(is_latency || metric.kind != Kind::Histogram, "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
        }
    }
}
