//! The benchmarks behind `weft bench`: each stage of the data path beside a baseline, measured in the same run.
//!
//! Ratios carry over to other machines where absolute rates do not. So a row is measured in pairs: baseline and subject
//! run interleaved on the same cores, for a short window each, and the row's ratio is the median of the pairs' ratios.
//!
//! - `runner`: runs the stages; `stages`: one module for each;
//! - `fixture`: the systems under test; `baseline`: what they are compared with;
//! - `load`: load generators, shared by subject and baseline;
//! - `measure`: pairs, statistics and counters; `machine`: cores, CPU clocks and memory use;
//! - `report`: rows, as a table and as JSON;
//! - `node`: what the `weft` binary provides, since this crate does not depend on `weft-node`.
//!
//! The benchmarks do not compare Weft with other software, and results from a busy machine mean little: the report says
//! how idle the machine was before and after. `docs/performance.md` has the method and the figures.

mod baseline;
mod fixture;
mod load;
mod machine;
mod measure;
mod node;
mod report;
mod runner;
mod stages;
mod volume;

pub use fixture::page_map::{MapOptions, fill_map};
pub use fixture::peer::peer;
pub use node::{Agents, Node};
pub use runner::{Options, run};
pub use stages::Stage;
pub use volume::{VolumeBench, VolumeRow};

/// Load generators and fixtures for the tests of `weft-node`. Not a stable interface.
pub mod testing {
    pub use crate::fixture::peer::{DRIVE_BYTES, GEOMETRY, connect_drives};
    pub use crate::fixture::target::{drive, present, registry, subnqn};
    pub use crate::fixture::world::World;
    pub use crate::load::device::{Clock, Load};
    pub use crate::load::guest::{DEPTH_MAX as GUEST_DEPTH_MAX, Guest, Load as GuestLoad};
    pub use crate::load::host::{Host, Idle, Workload, hostnqn};
    pub use crate::load::payload::noise;
    pub use crate::measure::pairs::Window;
}
