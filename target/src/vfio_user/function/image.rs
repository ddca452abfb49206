//! An idle function with its controller, for another process.

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use weft_proto::fabrics::property::Configuration;

use super::{Function, Registers};
use crate::controller::ControllerImage;
use crate::guest::files::Files;
use crate::guest::memory::{GuestMemory, RangeImage};
use crate::vfio_user::engine::EngineImage;
use crate::vfio_user::interrupt::InterruptsImage;

/// The part of the configuration space that has writable bits.
const CONFIG_BYTES: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::vfio_user) struct FunctionImage {
    pub(in crate::vfio_user) controller: ControllerImage,
    /// The monitor knows one vector more than this.
    pub(in crate::vfio_user) io_queues: u16,
    config: Vec<u8>,
    cc: u32,
    mask: u32,
    aqa: u32,
    asq: u64,
    acq: u64,
    msix_table: Vec<u8>,
    memory: Vec<RangeImage>,
    interrupts: InterruptsImage,
    engine: EngineImage,
    enabling: bool,
}

impl Function {
    pub(in crate::vfio_user) fn image(&self, files: &mut Files) -> Result<FunctionImage, Errno> {
        let Registers {
            cc,
            mask,
            aqa,
            asq,
            acq,
        } = self.registers;
        Ok(FunctionImage {
            controller: self.controller.image(),
            io_queues: self.vectors - 1,
            config: self.config.read(0, CONFIG_BYTES).unwrap_or_default().to_vec(),
            cc: cc.0,
            mask,
            aqa,
            asq,
            acq,
            msix_table: self.msix_table.clone(),
            memory: self.memory.image(files)?,
            interrupts: self.interrupts.image(files)?,
            engine: self.engine.image(files)?,
            enabling: self.enabling,
        })
    }

    /// Gives a new function the state of `image`. Neither the guest nor its monitor notices anything of it.
    pub(in crate::vfio_user) fn restore(
        &mut self,
        image: &FunctionImage,
        files: &Files,
    ) -> Result<(), Errno> {
        let &FunctionImage {
            cc,
            mask,
            aqa,
            asq,
            acq,
            ..
        } = image;
        self.controller.restore(&image.controller);
        self.config.write(0, &image.config).ok_or(Errno::INVAL)?;
        self.registers = Registers {
            cc: Configuration(cc),
            mask,
            aqa,
            asq,
            acq,
        };
        self.msix_table.clone_from(&image.msix_table);
        self.memory = GuestMemory::restore(&image.memory, files)?;
        self.enabling = image.enabling;
        self.interrupts.restore(&image.interrupts, files)?;
        self.engine.restore(&image.engine, files)
    }
}
