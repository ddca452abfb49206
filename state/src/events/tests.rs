//! Events of a cluster that is built by commands.
