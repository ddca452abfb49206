//! The connections to drives, replaced and erased drives, on real agents.
