//! The one model of a volume (`docs/design/volume-model.md`). Pure code over the stored fields.
//!
//! - [`Kind`] says what a volume is, and [`Kind::allows`] what may be done with it.

mod kind;

pub use kind::{Kind, Operation};
