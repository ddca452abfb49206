//! Damaged and slow drives, on real agents.
