//! Small clusters with several drives in each server.
