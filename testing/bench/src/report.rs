//! The result of a run, as JSON and as a table.

mod row;
mod table;
#[cfg(test)]
mod tests;

use serde::Serialize;

use crate::machine::Machine;
pub(crate) use row::{Goal, Heading, Row};

/// The result of one run of `weft bench`. The serialized names are a released interface.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    pub(crate) machine: Machine,
    pub(crate) quick: bool,
    pub(crate) optimised: bool,
    /// Idle share of all CPUs just before the first row.
    pub(crate) idle_before: Option<f64>,
    /// Idle share of all CPUs just after the last row.
    pub(crate) idle_after: Option<f64>,
    pub(crate) seconds: f64,
    pub(crate) rows: Vec<Row>,
    /// Details that do not fit into a row, as sentences.
    pub(crate) notes: Vec<String>,
    /// Stages that could not be measured, each with the reason.
    pub(crate) errors: Vec<String>,
}

impl Report {
    /// Returns 1 if a stage could not be measured, and otherwise 0. Goals have no effect on it.
    pub(crate) fn exit_code(&self) -> u8 {
        u8::from(!self.errors.is_empty())
    }
}
