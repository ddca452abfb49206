//! Tests of the commands of self-healing.
