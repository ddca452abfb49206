//! Reservation commands, Copy, and Compare and Write. A shared volume's device gets them whole; a drive's reservations are
//! kept here.

use smallvec::smallvec;
use weft_block::{BlockError, EXTENDED_BYTES_MAX, Extended, Response};
use weft_buffer::Bytes;
use weft_proto::id::HostId;
use weft_proto::nvme::command::{CopyRange, ReservationCommand};
use weft_proto::nvme::reservation::{
    AcquireAction, AcquireData, RegisterData, ReleaseAction, ReleaseData, ReservationChange,
};
use weft_proto::nvme::status::Status;
use weft_proto::units::{Lba, LbaRange};
use zerocopy::FromBytes;

use super::{Outcome, not_late, status_of};
use crate::metrics;
use crate::namespace::CommandDevice;
use crate::request::Pieces;
use crate::reservation::{ReservationError, ReservedNamespace};
use crate::status::of_reservation_error;

/// Has a shared volume execute `command`. Returns an error for every response that is a failure.
async fn execute(access: CommandDevice<'_>, command: &Extended) -> Result<Response, Status> {
    not_late(access).map_err(|late| status_of(access, &late))?;
    match access.extended(command).await {
        Ok(Response::Miscompare) => Err(Status::COMPARE_FAILURE.dnr()),
        Ok(Response::Refused(refused)) => Err(of_reservation_error(&refused.into())),
        Ok(Response::Unsupported) => Err(Status::INVALID_OPCODE.dnr()),
        Ok(response) => Ok(response),
        Err(error) => {
            if error == BlockError::ReservationConflict {
                metrics::reservation_conflict();
            }
            Err(status_of(access, &error))
        }
    }
}

/// Returns the outcomes of the Compare and of the Write.
pub(super) async fn compare_and_write(
    access: CommandDevice<'_>,
    start: Lba,
    expected: Bytes,
    data: Bytes,
) -> (Outcome, Outcome) {
    let health = &access.open.namespace.health;
    health.reads.add(expected.len() as u64);
    health.writes.add(data.len() as u64);
    match execute(
        access,
        &Extended::CompareAndWrite {
            start,
            expected,
            data,
        },
    )
    .await
    {
        Ok(_) => (Ok(Pieces::new()), Ok(Pieces::new())),
        // The outcome is unknown, and "aborted" would say that nothing was written.
        Err(status @ Status::INTERNAL_PATH_ERROR) => (Err(status), Err(status)),
        Err(status) => (Err(status), Err(Status::ABORTED_FAILED_FUSED)),
    }
}

pub(super) async fn copy(access: CommandDevice<'_>, destination: Lba, ranges: u16, data: &[u8]) -> Outcome {
    if !access.open.is_shared_volume() {
        return Err(Status::INVALID_OPCODE.dnr());
    }
    let (ranges, _) = <[CopyRange]>::ref_from_prefix_with_elems(data, ranges.into())
        .or(Err(Status::INVALID_SGL_LENGTH.dnr()))?;
    let source = |range: &CopyRange| LbaRange {
        start: Lba(range.slba.get()),
        count: u64::from(range.nlb_z.get()) + 1,
    };
    let sources: Vec<LbaRange> = ranges.iter().map(source).collect();
    let blocks: u64 = sources.iter().map(|source| source.count).sum();
    let bytes = blocks * u64::from(access.open.info().block_bytes);
    if bytes > EXTENDED_BYTES_MAX.into() {
        return Err(Status::SIZE_LIMIT_EXCEEDED.dnr());
    }
    // A host that repeated such a copy would get another result.
    let overlaps = |source: &LbaRange| {
        source.start.0 < destination.0.saturating_add(blocks)
            && destination.0 < source.start.0.saturating_add(source.count)
    };
    if sources.iter().any(overlaps) {
        return Err(Status::OVERLAPPING_RANGE.dnr());
    }
    access.open.namespace.health.writes.add(bytes);
    execute(access, &Extended::Copy { sources, destination })
        .await
        .map(|_| Pieces::new())
}

pub(super) async fn reservation(
    access: CommandDevice<'_>,
    command: ReservationCommand,
    data: &[u8],
    reply_bytes_max: u32,
) -> Outcome {
    let drive = access.open.reserved();
    if drive.is_none() && !access.open.is_shared_volume() {
        return Err(Status::INVALID_OPCODE.dnr());
    }
    let change = match command {
        ReservationCommand::Register {
            action,
            ignore_existing_key,
            persist,
        } => {
            let keys: RegisterData = keys(data)?;
            ReservationChange::Register {
                action,
                ignore_existing_key,
                persist,
                current_key: keys.crkey.get(),
                new_key: keys.nrkey.get(),
            }
        }
        ReservationCommand::Acquire { action, rtype } => {
            let keys: AcquireData = keys(data)?;
            ReservationChange::Acquire {
                action,
                rtype,
                current_key: keys.crkey.get(),
                preempt_key: keys.prkey.get(),
            }
        }
        ReservationCommand::Release { action, rtype } => ReservationChange::Release {
            action,
            rtype,
            current_key: keys::<ReleaseData>(data)?.crkey.get(),
        },
        // Host identifiers have 128 bits here, which the short structure cannot hold.
        ReservationCommand::Report { extended: false, .. } => {
            return Err(Status::HOSTID_INCONSISTENT_FORMAT.dnr());
        }
        ReservationCommand::Report { bytes, .. } if bytes > reply_bytes_max.into() => {
            return Err(Status::INVALID_SGL_LENGTH.dnr());
        }
        ReservationCommand::Report { bytes, .. } => return report(access, bytes as usize).await,
    };
    match drive {
        Some((drive, host)) => change_drive(drive, host, change)
            .await
            .map_err(|error| of_reservation_error(&error))?,
        None => drop(execute(access, &Extended::Reserve(change)).await?),
    }
    Ok(Pieces::new())
}

fn keys<T: FromBytes>(data: &[u8]) -> Result<T, Status> {
    Ok(T::read_from_prefix(data)
        .or(Err(Status::INVALID_SGL_LENGTH.dnr()))?
        .0)
}

async fn report(access: CommandDevice<'_>, bytes: usize) -> Outcome {
    let status = match access.open.reserved() {
        Some((drive, _)) => drive.report(),
        None => match execute(access, &Extended::Report).await? {
            Response::Reservations(status) => status,
            _ => return Err(Status::INTERNAL_ERROR),
        },
    };
    let mut report = status.to_bytes();
    report.resize(bytes, 0);
    Ok(smallvec![Bytes::from(report)])
}

async fn change_drive(
    drive: &ReservedNamespace,
    host: HostId,
    change: ReservationChange,
) -> Result<(), ReservationError> {
    match change {
        ReservationChange::Register {
            action,
            ignore_existing_key,
            persist,
            current_key,
            new_key,
        } => {
            drive
                .register(host, action, ignore_existing_key, current_key, new_key, persist)
                .await
        }
        ReservationChange::Acquire {
            action,
            rtype,
            current_key,
            preempt_key,
        } => match action {
            AcquireAction::Acquire => drive.acquire(host, current_key, rtype).await,
            AcquireAction::Preempt => drive.preempt(host, current_key, preempt_key, rtype).await,
            AcquireAction::PreemptAndAbort => {
                drive
                    .preempt_and_abort(host, current_key, preempt_key, rtype)
                    .await
            }
        },
        ReservationChange::Release {
            action,
            rtype,
            current_key,
        } => match action {
            ReleaseAction::Release => drive.release(host, current_key, rtype).await,
            ReleaseAction::Clear => drive.clear(host, current_key).await,
        },
    }
}
