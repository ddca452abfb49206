//! Rebuild, drain and rebalancing, on real agents.
