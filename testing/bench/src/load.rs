//! Load generators for an NVMe/TCP target, for an emulated controller and for a block device.

pub(crate) mod device;
pub(crate) mod guest;
pub(crate) mod host;
pub(crate) mod payload;
pub(crate) mod standard;
pub(crate) mod wire;
