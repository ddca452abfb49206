//! The health of a cluster, assessed from its state and the agents' reports.
