//! The commands of operators, on real agents.
