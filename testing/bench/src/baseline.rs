//! Baselines: the least work that can do the job of a stage, and a model of greedy garbage collection.

pub(crate) mod echo;
pub(crate) mod echo_common;
pub(crate) mod echo_uring;
pub(crate) mod greedy;
pub(crate) mod guest_queue;
pub(crate) mod raid6;
pub(crate) mod stripe;
pub(crate) mod uring_file;
