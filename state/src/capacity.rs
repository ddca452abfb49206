//! The capacity of pools, as operators see it.
