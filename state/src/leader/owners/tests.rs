//! The owner policy in simulated time.
