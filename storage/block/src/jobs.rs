//! Jobs that a saturated data thread hands to the others: calls on sockets and rings, and computations on data.
//! `docs/design/data-thread.md`, "One volume on several threads".
//!
//! A job decides nothing. It borrows what it works on ([`lend`]), and its thread applies every rule to the result. A job
//! that no other thread starts is taken back, so none depends on another thread's having time.

mod crew;
mod load;
mod loan;

pub use crew::{Crew, hand_over, hands_over, set_policy};
pub use loan::{Job, Loan, Work, lend};

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Sends and receives on a connection that this process has accepted.
    Target,
    /// Sends and receives on a connection that this process has opened, or submits commands to local drives.
    Initiator,
    /// Compresses, encrypts, or computes checksums or parity.
    Data,
}

impl Kind {
    /// In the order of the variants.
    pub const ALL: [Self; 3] = [Self::Target, Self::Initiator, Self::Data];

    fn label(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Initiator => "initiator",
            Self::Data => "data",
        }
    }
}

/// Which jobs a thread hands over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// None. The thread still runs the jobs of others.
    Never,
    /// Large jobs, while the thread is saturated.
    #[default]
    Saturated,
    /// The large jobs of these kinds, whatever the load. It shows what a thread saves if the others have time.
    Large(&'static [Kind]),
    /// Every job, for tests.
    Always,
}
