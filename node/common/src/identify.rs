//! The Identify fields on which agents and adapters must agree, so that a guest sees the same drive through either.

/// NSID of the one namespace of every subsystem we present.
pub const NSID: u32 = 1;

/// The model number of volumes.
pub const MODEL: &str = "Weft volume";

/// The first 20 hexadecimal digits of a UUID: as many as a serial number holds.
pub fn serial(uuid: [u8; 16]) -> String {
    uuid.iter().take(10).map(|byte| format!("{byte:02x}")).collect()
}
