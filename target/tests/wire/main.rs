//! The target over a real socket, against bytes written by hand from the specifications.

#![allow(clippy::unwrap_used, reason = "test code")]

mod association;
mod authentication;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod limits;
mod transport;

use std::time::Duration;

use common::*;
use weft_block::faulty::{Fault, Faulty, Ops};
use weft_block::memory::MemoryDrive;
use weft_block::polling::keep_awake;
use weft_target::RegistryConfig;
