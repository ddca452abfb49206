//! Health, capacity and metrics, on real agents.
