//! Drives that are iSCSI LUNs: finds their array in sysfs, and holds their SCSI reservation through the kernel
//! (Documentation/block/pr.rst).
#![expect(unsafe_code, reason = "ioctl: the operand's type depends on the number")]

use std::ffi::c_void;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};
use weft_proto::media::Array;

use super::Drive;
use super::sysfs::whole_disk;

/// The numbers of `IOC_PR_*` (linux/pr.h).
const REGISTER: u8 = 200;
const RESERVE: u8 = 201;
const PREEMPT_ABORT: u8 = 204;
const CLEAR: u8 = 205;

const FLAG_IGNORE_KEY: u32 = 1;
const TYPE_WRITE_EXCLUSIVE: u32 = 1;

/// Results of these ioctls.
const CONFLICT: IoctlOutput = 0x18;
const PATH_FAILURES: [IoctlOutput; 3] = [0x1_0000, 0xe_0000, 0xf_0000];

/// A drive that the kernel's iSCSI initiator reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lun {
    array: Array,
    /// It is the SCSI disk itself. A partition cannot be reserved, and the paths of a stacked device come and go.
    is_direct: bool,
}

/// What [`Drive::reserve`] has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserved {
    /// Only this server can write the LUN, and no command from before is left.
    Held,
    /// Another initiator holds it.
    ByAnother,
    /// The target or the kind of device has no reservations.
    Unsupported,
}

impl Lun {
    /// Looks at the block device whose directory in sysfs is `device`.
    pub(super) fn find(device: &Path) -> Option<Self> {
        let disk = whole_disk(device.to_owned()).canonicalize().ok()?;
        let Some(array) = array_of(&disk) else {
            let mut lower = std::fs::read_dir(disk.join("slaves")).ok()?.flatten();
            let array = lower.find_map(|entry| Self::find(&entry.path()))?.array;
            return Some(Self {
                array,
                is_direct: false,
            });
        };
        Some(Self {
            array,
            is_direct: device.join("queue").exists(),
        })
    }
}

/// A SCSI disk lies below its session, as in `…/session1/target2:0:0/2:0:0:0/block/sda`.
fn array_of(disk: &Path) -> Option<Array> {
    disk.ancestors().find_map(|session| {
        let number = session.file_name()?.to_str()?.strip_prefix("session")?;
        let read = |file: String| {
            Some(
                std::fs::read_to_string(session.join(file))
                    .ok()?
                    .trim()
                    .to_owned(),
            )
        };
        let connection = format!("connection{number}:0");
        Some(Array {
            target: read(format!("iscsi_session/session{number}/targetname"))?,
            portal: read(format!(
                "{connection}/iscsi_connection/{connection}/persistent_address"
            ))
            .unwrap_or_default(),
        })
    })
}

/// One of `struct pr_registration` and `pr_preempt`, which have two keys, or of `pr_reservation` and `pr_clear`.
#[repr(C)]
struct Operand<const KEYS: usize> {
    keys: [u64; KEYS],
    words: [u32; 2],
}

struct Command<const KEYS: usize>(u8, Operand<KEYS>);

// SAFETY: the opcode has the operand's size, the operand has the kernel's layout, and the kernel only reads it.
unsafe impl<const KEYS: usize> Ioctl for Command<KEYS> {
    type Output = IoctlOutput;

    const IS_MUTATING: bool = false;

    fn opcode(&self) -> Opcode {
        opcode::write::<Operand<KEYS>>(b'p', self.0)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        (&raw mut self.1).cast()
    }

    unsafe fn output_from_ptr(result: IoctlOutput, _: *mut c_void) -> rustix::io::Result<IoctlOutput> {
        Ok(result)
    }
}

/// Returns 0, [`CONFLICT`], or another value for a command that was refused.
fn send<const KEYS: usize>(
    file: &OwnedFd,
    number: u8,
    keys: [u64; KEYS],
    first_word: u32,
) -> io::Result<IoctlOutput> {
    let words = [first_word, 0];
    // SAFETY: see `Command`.
    match unsafe { ioctl(file, Command(number, Operand { keys, words })) } {
        Ok(result) if PATH_FAILURES.contains(&result) => Err(io::Error::other("its iSCSI session is down")),
        Ok(result) => Ok(result),
        Err(errno) => Ok(-errno.raw_os_error()),
    }
}

fn reserve(file: &OwnedFd, key: u64, former: Option<u64>) -> io::Result<Reserved> {
    let register = |key| send(file, REGISTER, [0, key], FLAG_IGNORE_KEY);
    let reserve = || send(file, RESERVE, [key], TYPE_WRITE_EXCLUSIVE);
    if register(key)? != 0 || ![0, CONFLICT].contains(&reserve()?) {
        return Ok(Reserved::Unsupported);
    }
    // The own key is that of earlier sessions too. A command of theirs that has timed out may still wait in the array.
    for victim in former.into_iter().chain([key]) {
        send(file, PREEMPT_ABORT, [key, victim], TYPE_WRITE_EXCLUSIVE)?;
        register(key)?;
    }
    if former.is_some() && reserve()? == CONFLICT {
        send(file, CLEAR, [key], 0)?;
        register(key)?;
    }
    if reserve()? == 0 {
        return Ok(Reserved::Held);
    }
    register(0)?;
    Ok(Reserved::ByAnother)
}

impl Drive {
    /// Returns the array, if the drive is an iSCSI LUN or lies on one.
    #[must_use]
    pub fn array(&self) -> Option<&Array> {
        self.0.shared.lun.as_ref().map(|lun| &lun.array)
    }

    /// Reserves the LUN for `key`, which names this server and is not 0. Call it while no write is outstanding. With a `former`
    /// key, it takes the LUN from that one or from any other holder.
    ///
    /// # Errors
    /// The target cannot be reached.
    pub async fn reserve(&self, key: u64, former: Option<u64>) -> io::Result<Reserved> {
        if !self.0.shared.lun.as_ref().is_some_and(|lun| lun.is_direct) {
            return Ok(Reserved::Unsupported);
        }
        let file = self.0.shared.file.try_clone()?;
        tokio::task::spawn_blocking(move || reserve(&file, key, former)).await?
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_lun_is_found_below_its_session_and_under_a_stacked_device() {
        let root = tempfile::tempdir().unwrap();
        let session = root.path().join("host2/session7");
        let disk = session.join("target2:0:0/2:0:0:1/block/sdb");
        let stacked = root.path().join("dm-0");
        for directory in [
            disk.join("queue"),
            disk.join("sdb1"),
            stacked.join("queue"),
            stacked.join("slaves"),
        ] {
            fs::create_dir_all(directory).unwrap();
        }
        assert_eq!(Lun::find(&disk), None);
        for (directory, name, value) in [
            (
                "iscsi_session/session7",
                "targetname",
                "iqn.2026-01.org.example:array\n",
            ),
            (
                "connection7:0/iscsi_connection/connection7:0",
                "persistent_address",
                "192.0.2.7\n",
            ),
        ] {
            fs::create_dir_all(session.join(directory)).unwrap();
            fs::write(session.join(directory).join(name), value).unwrap();
        }
        std::os::unix::fs::symlink(&disk, stacked.join("slaves/sdb")).unwrap();
        let array = Array {
            target: "iqn.2026-01.org.example:array".into(),
            portal: "192.0.2.7".into(),
        };
        for (device, is_direct) in [(disk.join("sdb1"), false), (stacked, false), (disk, true)] {
            assert_eq!(
                Lun::find(&device),
                Some(Lun {
                    array: array.clone(),
                    is_direct
                })
            );
        }
    }
}
