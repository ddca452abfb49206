//! The target over a real socket, against bytes written by hand from the specifications.

mod association;
mod authentication;
mod commands;
mod limits;
mod transport;

use std::time::Duration;

use weft_block::faulty::{Fault, Faulty, Ops};
use weft_block::memory::MemoryDrive;
use weft_block::polling::keep_awake;
use weft_target::RegistryConfig;

use crate::common::*;
