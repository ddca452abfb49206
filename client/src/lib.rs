//! Typed operations on a Weft cluster, for the command line and other programs.
