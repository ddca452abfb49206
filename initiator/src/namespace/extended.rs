//! The [`Extended`] commands as NVMe commands.

use weft_block::{BlockError, Extended, Io, Response};
use weft_buffer::Bytes;
use weft_proto::nvme::command::{CopyRange, submit};
use weft_proto::nvme::reservation::table::Refused;
use weft_proto::nvme::reservation::{
    AcquireData, RegisterData, ReleaseData, ReservationChange, ReservationType,
};
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use weft_proto::units::{BlockCount, Lba, LbaRange};
use zerocopy::{FromZeros as _, IntoBytes as _};

use super::Namespace;
use crate::ReservationError;
use crate::connection::Outcome;
use crate::qpair::{Command, CommandError, Payload};
use crate::status::{Effect, Subject, block_error, lost};

impl Namespace {
    pub(super) fn start_extended(&self, command: &Extended) -> Io<Response> {
        let info = self.info.get();
        let range = match command.check(&info) {
            Ok(range) => range.unwrap_or(LbaRange {
                start: Lba(0),
                count: 0,
            }),
            Err(error) => return Io::ready(Err(error)),
        };
        let subject = Subject {
            effect: Effect::Writes,
            start: range.start,
            count: range.count,
            blocks: info.blocks,
            block_bytes: info.block_bytes,
        };
        let (controller, nsid) = (self.controller.clone(), self.nsid);
        let offers = self.controller.info();
        match command {
            Extended::CompareAndWrite {
                start,
                expected,
                data,
            } if offers.compare_and_write => {
                let count = BlockCount::new(range.count as u32).expect("the length was checked");
                let [compared, written] = controller.submit_pair(
                    self.with_data(submit::compare(nsid, *start, count), expected.clone()),
                    self.with_data(
                        submit::write(nsid, *start, count, info.volatile_write_cache),
                        data.clone(),
                    ),
                );
                Io::running(async move { of_pair(compared.await, written.await, subject) })
            }
            Extended::Copy { sources, destination } if offers.copy => {
                let descriptor = |source: &LbaRange| CopyRange {
                    slba: source.start.0.into(),
                    nlb_z: ((source.count - 1) as u16).into(),
                    ..CopyRange::new_zeroed()
                };
                let sources: Vec<CopyRange> = sources.iter().map(descriptor).collect();
                let sqe = submit::copy(nsid, *destination, sources.len() as u16);
                let command = self.with_data(sqe, Bytes::copy_from_slice(sources.as_bytes()));
                let copied = controller.submit_io(command, std::time::Instant::now());
                Io::running(async move { of_command(copied.await, subject) })
            }
            Extended::Reserve(change) if offers.reservations => {
                let (sqe, keys) = encode(nsid, *change);
                let changed = controller.submit_reservation(self.with_data(sqe, keys));
                Io::running(async move {
                    let outcome = changed.await;
                    match outcome.as_ref().map(|completion| completion.status.code()) {
                        Ok(Status::INVALID_FIELD) => Ok(Response::Refused(Refused::InvalidField)),
                        Ok(Status::CAPACITY_EXCEEDED) => Ok(Response::Refused(Refused::Full)),
                        _ => of_command(outcome, subject),
                    }
                })
            }
            Extended::Report if offers.reservations => Io::running(async move {
                match controller.reservation_report(nsid).await {
                    Ok(status) => Ok(Response::Reservations(status)),
                    Err(ReservationError::Refused(status)) => Err(block_error(status, subject)),
                    Err(_) => Err(BlockError::NotReady),
                }
            }),
            Extended::Usage => Io::running(async move {
                let identity = controller
                    .identify_namespace(nsid)
                    .await
                    .or(Err(BlockError::NotReady))?;
                Ok(Response::UsedBytes(
                    identity.nuse.get().saturating_mul(info.block_bytes.into()),
                ))
            }),
            _ => Io::ready(Ok(Response::Unsupported)),
        }
    }

    fn with_data(&self, sqe: Sqe, data: Bytes) -> Command {
        Command {
            begin_by: self.begin_by.get(),
            ..Command::new(sqe, Payload::Out([data].into()))
        }
    }
}

fn encode(nsid: u32, change: ReservationChange) -> (Sqe, Bytes) {
    match change {
        ReservationChange::Register {
            action,
            ignore_existing_key,
            persist,
            current_key,
            new_key,
        } => {
            let keys = RegisterData {
                crkey: current_key.into(),
                nrkey: new_key.into(),
            };
            (
                submit::reservation_register(nsid, action, ignore_existing_key, persist),
                Bytes::copy_from_slice(keys.as_bytes()),
            )
        }
        ReservationChange::Acquire {
            action,
            rtype,
            current_key,
            preempt_key,
        } => {
            let keys = AcquireData {
                crkey: current_key.into(),
                prkey: preempt_key.into(),
            };
            (
                submit::reservation_acquire(nsid, action, rtype),
                Bytes::copy_from_slice(keys.as_bytes()),
            )
        }
        ReservationChange::Release {
            action,
            rtype,
            current_key,
        } => {
            let mut sqe =
                submit::reservation_release(nsid, action, rtype.unwrap_or(ReservationType::WriteExclusive));
            if rtype.is_none() {
                // RTYPE is in bits 15:8.
                sqe.cdw10 = (sqe.cdw10.get() & !0xff00).into();
            }
            (
                sqe,
                Bytes::copy_from_slice(
                    ReleaseData {
                        crkey: current_key.into(),
                    }
                    .as_bytes(),
                ),
            )
        }
    }
}

fn of_command(outcome: Outcome, subject: Subject) -> Result<Response, BlockError> {
    let status = outcome.map_err(|error| lost(error, Effect::Writes))?.status;
    match status.code() {
        Status::SUCCESS => Ok(Response::Done),
        Status::INVALID_OPCODE => Ok(Response::Unsupported),
        _ => Err(block_error(status, subject)),
    }
}

/// The Write tells whether anything was written. The Compare tells why not.
fn of_pair(compared: Outcome, written: Outcome, subject: Subject) -> Result<Response, BlockError> {
    let is_aborted = |status: Status| {
        matches!(
            status.code(),
            Status::ABORTED_FAILED_FUSED | Status::ABORTED_MISSING_FUSED
        )
    };
    let compared = compared.map(|completion| completion.status);
    match (compared, &written) {
        (Ok(status), _) if status.code() == Status::COMPARE_FAILURE => Ok(Response::Miscompare),
        (Ok(status), Ok(write))
            if is_aborted(write.status) && !status.is_success() && !is_aborted(status) =>
        {
            Err(block_error(
                status,
                Subject {
                    effect: Effect::None,
                    ..subject
                },
            ))
        }
        (_, Ok(write)) if is_aborted(write.status) => Err(lost(CommandError::NotSent, Effect::None)),
        _ => of_command(written, subject),
    }
}
