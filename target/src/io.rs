//! I/O commands: from a request with its data to a completion.
//!
//! A command is split where a device takes less in one transfer than a host may ask for; the parts run at once and
//! the command fails if any does. A write that failed may have been done in part, as NVMe allows.
//!
//! NVM Command Set Specification 1.0; reservations in the Base Specification.

mod extended;
mod running;

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use weft_block::batch::recent;
use weft_block::priority::Background;
use weft_block::{BlockError, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, BytesMut, List};
use weft_proto::nvme::command::{BlockRange, DsmRange, NvmCommand};
use weft_proto::nvme::gather::{Gaps, decode as decode_extents};
use weft_proto::nvme::log::AnaState;
use weft_proto::nvme::status::Status;
use weft_proto::units::{Lba, LbaRange};
use zerocopy::FromBytes;

use crate::controller::IoRequest;
use crate::fused::{Entry, Kind, Pass};
use crate::metrics::{self, Op, Tally};
use crate::namespace::{Admitted, CommandDevice};
use crate::request::{Completion, Pieces, TRANSFER_BYTES_MAX};
use crate::status::of_block_error;

pub(crate) use running::Running;
use running::{DeviceIo, InDevice};

/// The completions of a request: of its first half, if it is a fused pair, and its own.
pub(crate) struct Finished {
    pub(crate) first: Option<Completion>,
    pub(crate) completion: Completion,
}

impl From<Completion> for Finished {
    fn from(completion: Completion) -> Self {
        Self {
            first: None,
            completion,
        }
    }
}

/// How a command ends: data for the host, or a status.
type Outcome = Result<Pieces, Status>;

/// Pieces as one.
pub(crate) fn gather(pieces: &[Bytes]) -> Bytes {
    match pieces {
        [] => Bytes::new(),
        [whole] => whole.clone(),
        pieces => {
            let mut whole = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
            for piece in pieces {
                whole.extend_from_slice(piece);
            }
            whole.freeze()
        }
    }
}

/// How long a fused pair may wait for writes before it, and for what it compares. A guess: longer than a drive takes that
/// is given up, and shorter than the timeout of clusters that write heartbeats so.
const COMPARE_WAIT: Duration = Duration::from_secs(2);

/// What a Verify reads at a time. A host may ask for 65536 blocks with each, and nobody waits for what is read: others
/// have their turn, and memory.
pub(crate) const VERIFY_BYTES: u32 = 128 << 10;

/// Longer reads are asked for in segments: a volume's longest shard has this much data.
const CONTIGUOUS_BYTES_MAX: u64 = 128 << 10;

/// The label of a command's metrics.
fn op_of(command: &Result<NvmCommand, Status>) -> Op {
    match command {
        Ok(NvmCommand::Flush) => Op::Flush,
        Ok(NvmCommand::Write { .. }) => Op::Write,
        Ok(NvmCommand::Read { .. } | NvmCommand::GatherRead { .. }) => Op::Read,
        Ok(NvmCommand::Compare { .. }) => Op::Compare,
        Ok(NvmCommand::WriteZeroes { .. }) => Op::WriteZeroes,
        Ok(NvmCommand::DatasetManagement { .. }) => Op::Deallocate,
        Ok(NvmCommand::Verify { .. }) => Op::Verify,
        Ok(NvmCommand::Copy { .. }) => Op::Copy,
        Ok(NvmCommand::Reservation(_)) => Op::Reservation,
        Err(_) => Op::Other,
    }
}

/// A request that was started.
pub(crate) enum Execution {
    /// And is over: what a device in memory completes at once needs no future.
    Finished(Completion),
    Running(Running),
}

/// Starts a request. Reads and writes are with the device when this returns: writes enter the namespace in the order of
/// the calls.
///
/// With a tally, one that is over when this returns is counted there, and must not have been counted as started; all
/// others count themselves when they are.
pub(crate) fn start(mut request: IoRequest, tally: Option<&mut Tally>) -> Execution {
    if let Some(first) = request.fused_first.take() {
        let execution = execute_fused(*first, request);
        return Execution::Running(Running::InSteps {
            execution: execution.boxed_local(),
            changes_nothing: false,
        });
    }
    let command = NvmCommand::parse(&request.sqe);
    let op = op_of(&command);
    // The list of a Gather Read is no payload.
    let received = if op == Op::Read { 0 } else { total(&request.data) };
    let is_for_drive = || admitted(&request).is_ok_and(|access| access.drive().is_some());
    let background = (request.sqe.has_idle_latency() && is_for_drive()).then(Background::begin);
    let submitted = match command {
        Ok(NvmCommand::GatherRead { extents, gaps }) => start_gather_read(&request, extents, gaps),
        Ok(NvmCommand::Read { range }) => start_read(&request, range),
        Ok(NvmCommand::Write { range, fua }) => start_write(&request, range, durability(fua)),
        Ok(command) => {
            let changes_nothing = request.changes_nothing();
            let execution = async move {
                let outcome = execute_command(&request, command).await;
                finish(&request, op, received, outcome).into()
            };
            return Execution::Running(Running::InSteps {
                execution: execution.boxed_local(),
                changes_nothing,
            });
        }
        Err(status) => Err(status),
    };
    drop(background);
    // From the device to the completion in as few steps as can be: each is a copy of what was stored a moment ago.
    let completion = match submitted {
        Ok(DeviceIo::Read(io)) => match io.take_ready() {
            Ok(Ok(data)) => Completion {
                data: Pieces::from_buf([data]),
                ..request.complete(Status::SUCCESS)
            },
            Ok(Err(error)) => failed(&request, &error),
            Err(io) => return in_device(request, op, received, DeviceIo::Read(io)),
        },
        Ok(DeviceIo::Write(io, pass)) => match io.take_ready() {
            Ok(Ok(())) => request.complete(Status::SUCCESS),
            Ok(Err(error)) => failed(&request, &error),
            Err(io) => return in_device(request, op, received, DeviceIo::Write(io, pass)),
        },
        Ok(io) => return in_device(request, op, received, io),
        Err(status) => request.complete(status),
    };
    let (success, bytes) = (completion.status.is_success(), received + total(&completion.data));
    match tally {
        Some(tally) => tally.add(op, success, bytes),
        None => metrics::command_completed(op, success, bytes, request.arrived.elapsed()),
    }
    Execution::Finished(completion)
}

fn in_device(request: IoRequest, op: Op, received: u64, io: DeviceIo) -> Execution {
    Execution::Running(Running::InDevice(InDevice {
        cid: request.cid(),
        arrived: request.arrived,
        admitted: request.admitted,
        op,
        received,
        io,
    }))
}

/// The completion of a request that its device refused.
fn failed(request: &IoRequest, error: &BlockError) -> Completion {
    request.complete(status(request.admitted.as_ref(), request.arrived, error))
}

/// What the host is told of an error of the device that its command was admitted to.
fn status(admitted: Option<&Admitted>, arrived: Instant, error: &BlockError) -> Status {
    match admitted {
        Some(admitted) => status_of(admitted.at(arrived), error),
        None => of_block_error(error),
    }
}

/// Inlined into [`start`], which looks at what it returns at once: a call would have it stored and loaded in between.
#[inline(always)]
fn start_read(request: &IoRequest, range: BlockRange) -> Result<DeviceIo, Status> {
    let access = admitted(request)?;
    let info = access.open.info();
    let bytes = transfer_bytes(range, &info)?;
    if bytes > u64::from(request.reply_bytes_max) {
        return Err(Status::INVALID_SGL_LENGTH.dnr());
    }
    access.open.namespace.health.reads.add(bytes);
    let mut parts = parts(range.lba_range(), &info);
    let (first, second) = (parts.next(), parts.next());
    Ok(match (first, second) {
        (Some(only), None) if bytes <= CONTIGUOUS_BYTES_MAX => DeviceIo::Read(access.read(only)),
        (Some(only), None) => start_long_read(access, only),
        (first, second) => {
            let parts = first.into_iter().chain(second).chain(parts);
            let reads = all(parts.map(|part| access.read(part)).collect());
            DeviceIo::InParts(Io::running(async move { Ok(reads.await?.into()) }))
        }
    })
}

fn start_long_read(access: CommandDevice<'_>, range: LbaRange) -> DeviceIo {
    match access.read_segments(range) {
        Some(read) => DeviceIo::InParts(Io::running(async move { Ok(read.await?.into_iter().collect()) })),
        None => DeviceIo::Read(access.read(range)),
    }
}

/// Starts a Gather Read of `count` extents. The limits of a Read apply to the sum of the extents.
fn start_gather_read(request: &IoRequest, count: u16, gaps: Gaps) -> Result<DeviceIo, Status> {
    let access = admitted(request)?;
    let drive = access.drive().ok_or(Status::INVALID_OPCODE.dnr())?;
    let info = access.open.info();
    let extents = decode_extents(&gather(&request.data), count)?;
    let bytes = extents.iter().map(|extent| extent.count).sum::<u64>() * u64::from(info.block_bytes);
    if bytes > u64::from(TRANSFER_BYTES_MAX) {
        return Err(Status::INVALID_FIELD.dnr());
    }
    if bytes > u64::from(request.reply_bytes_max) {
        return Err(Status::INVALID_SGL_LENGTH.dnr());
    }
    access.open.namespace.health.reads.add(bytes);
    let ranges = List::from_iter(extents.into_iter().flat_map(|extent| parts(extent, &info)));
    let read = drive.read_gathered(&ranges, gaps);
    // One buffer frees the gaps that were read along with the extents.
    Ok(DeviceIo::Read(Io::running(
        async move { Ok(gather(&read.await?)) },
    )))
}

fn start_write(request: &IoRequest, range: BlockRange, durability: Durability) -> Result<DeviceIo, Status> {
    let data = &request.data[..];
    let access = admitted(request)?;
    let info = access.open.info();
    let bytes = transfer_bytes(range, &info)?;
    if bytes != total(data) {
        return Err(Status::INVALID_SGL_LENGTH.dnr());
    }
    access.open.namespace.health.writes.add(bytes);
    let range = range.lba_range();
    match access.open.namespace.fused.enter(Kind::Shared) {
        Entry::Entered(pass) => {
            let write = if parts(range, &info).nth(1).is_none() {
                access.write(range.start, data, durability)
            } else {
                let parts = write_parts(access, range, &info, data, durability);
                Io::running(all_written(parts))
            };
            Ok(DeviceIo::Write(write, pass))
        }
        // Behind a fused pair.
        waiting @ Entry::Waiting(_) => {
            let (admitted, arrived) = (request.admitted.clone(), request.arrived);
            let data = request.data.clone();
            Ok(DeviceIo::InParts(Io::running(async move {
                let _pass = waiting.pass().await;
                let access = admitted.as_ref().ok_or(BlockError::NotReady)?.at(arrived);
                not_late(access)?;
                write(access, range, &info, &data, durability).await
            })))
        }
    }
}

/// The end of a request that its host may have given up, and repeated elsewhere (see [`crate::silence`]). It was not
/// begun, and a host that is still there tries again, here or on another path.
pub(crate) fn refuse_late(mut request: IoRequest) -> Finished {
    let refuse = |request: &IoRequest| {
        metrics::command_late();
        let op = op_of(&NvmCommand::parse(&request.sqe));
        finish(request, op, total(&request.data), Err(Status::ANA_TRANSITION))
    };
    let first = request.fused_first.take();
    Finished {
        first: first.map(|first| refuse(&first)),
        completion: refuse(&request),
    }
}

fn finish(request: &IoRequest, op: Op, received: u64, outcome: Outcome) -> Completion {
    count(request.arrived, op, received, &outcome);
    complete(request.cid(), outcome)
}

fn count(arrived: Instant, op: Op, received: u64, outcome: &Outcome) {
    let bytes = received + bytes_returned(outcome);
    metrics::command_completed(op, outcome.is_ok(), bytes, recent() - arrived);
}

/// Bytes for the host.
fn bytes_returned(outcome: &Outcome) -> u64 {
    outcome.as_ref().map_or(0, |data| total(data))
}

fn complete(cid: u16, outcome: Outcome) -> Completion {
    match outcome {
        Ok(data) => Completion::new(cid, Status::SUCCESS).with_data(data),
        Err(status) => Completion::new(cid, status),
    }
}

/// The namespace of a request, if it is there and served on this path.
fn admitted(request: &IoRequest) -> Result<CommandDevice<'_>, Status> {
    let admitted = request.admitted.as_ref().ok_or(Status::INVALID_NAMESPACE.dnr())?;
    match admitted.open.namespace.ana.state.get() {
        state if state.is_accessible() => Ok(admitted.at(request.arrived)),
        AnaState::PERSISTENT_LOSS => Err(Status::ANA_PERSISTENT_LOSS),
        AnaState::CHANGE => Err(Status::ANA_TRANSITION),
        _ => Err(Status::ANA_INACCESSIBLE),
    }
}

async fn execute_command(request: &IoRequest, command: NvmCommand) -> Outcome {
    let (data, reply_bytes_max) = (&request.data[..], request.reply_bytes_max);
    let access = admitted(request)?;
    let info = access.open.info();
    let outcome: Result<Pieces, BlockError> = match command {
        NvmCommand::Read { .. } | NvmCommand::GatherRead { .. } | NvmCommand::Write { .. } => {
            unreachable!("begun by `start`")
        }
        NvmCommand::Compare { range } => return compare(access, range, &info, data).await,
        NvmCommand::Verify { range } => {
            let mut done = Ok(Pieces::new());
            let part = DeviceInfo {
                transfer_bytes_max: VERIFY_BYTES,
                ..info
            };
            for part in parts(range.lba_range(), &part) {
                if let Err(error) = access.read(part).await {
                    done = Err(error);
                    break;
                }
                // What was never written is read without waiting.
                tokio::task::yield_now().await;
            }
            done
        }
        NvmCommand::Flush => access.flush().await.map(|()| Pieces::new()),
        NvmCommand::WriteZeroes {
            range,
            deallocate,
            fua,
        } => match enter(access, Kind::Shared).await {
            Ok(_pass) => {
                let range = range.lba_range();
                let done = access.write_zeroes(range, deallocate, durability(fua)).await;
                done.map(|()| Pieces::new())
            }
            Err(late) => Err(late),
        },
        NvmCommand::DatasetManagement { ranges, deallocate } => {
            let ranges = dsm_ranges(&gather(data), ranges, &info)?;
            if !deallocate || ranges.is_empty() {
                return Ok(Pieces::new());
            }
            match enter(access, Kind::Shared).await {
                Ok(_pass) => access.deallocate(ranges).await.map(|()| Pieces::new()),
                Err(late) => Err(late),
            }
        }
        NvmCommand::Copy { destination, ranges } => {
            return extended::copy(access, destination, ranges, &gather(data)).await;
        }
        NvmCommand::Reservation(command) => {
            return extended::reservation(access, command, &gather(data), reply_bytes_max).await;
        }
    };
    outcome.map_err(|error| status_of(access, &error))
}

/// What the host is told; a command that a Preempt and Abort ended says so.
fn status_of(access: CommandDevice<'_>, error: &BlockError) -> Status {
    if let BlockError::Unrecovered { start } = error {
        let namespace = &access.open.namespace;
        namespace.health.add_media_error(namespace.nsid, *start);
    }
    if *error == BlockError::ReservationConflict && access.is_aborted() {
        Status::ABORTED_PREEMPT
    } else {
        of_block_error(error)
    }
}

fn durability(fua: bool) -> Durability {
    if fua {
        Durability::Durable
    } else {
        Durability::Cached
    }
}

/// Waits for fused pairs, or for what a fused pair has to wait for.
async fn enter(access: CommandDevice<'_>, kind: Kind) -> Result<Pass, BlockError> {
    match access.open.namespace.fused.enter(kind) {
        Entry::Entered(pass) => Ok(pass),
        waiting @ Entry::Waiting(_) => {
            let pass = waiting.pass().await;
            not_late(access)?;
            Ok(pass)
        }
    }
}

/// Refuses, as not begun, what has waited for so long that its host may have sent it again elsewhere.
fn not_late(access: CommandDevice<'_>) -> Result<(), BlockError> {
    if access.is_late() {
        metrics::command_late();
        return Err(BlockError::NotReady);
    }
    Ok(())
}

fn total(data: &[Bytes]) -> u64 {
    data.iter().map(|piece| piece.len() as u64).sum()
}

/// Bytes of a range; an error past MDTS.
fn transfer_bytes(range: BlockRange, info: &DeviceInfo) -> Result<u64, Status> {
    let bytes = u64::from(range.count.get()) * u64::from(info.block_bytes);
    if bytes > u64::from(TRANSFER_BYTES_MAX) {
        return Err(Status::INVALID_FIELD.dnr());
    }
    Ok(bytes)
}

/// A range in parts that the device takes. A range outside of the device is one part, for the device to refuse.
fn parts(range: LbaRange, info: &DeviceInfo) -> impl Iterator<Item = LbaRange> + use<> {
    let step = u64::from((info.transfer_bytes_max.min(TRANSFER_BYTES_MAX) / info.block_bytes).max(1));
    let step = if range.is_within(info.blocks) {
        step
    } else {
        range.count
    };
    let mut left = range;
    std::iter::from_fn(move || {
        let count = left.count.min(step);
        if count == 0 {
            return None;
        }
        let part = LbaRange {
            start: left.start,
            count,
        };
        left = LbaRange {
            start: Lba(left.start.0.wrapping_add(count)),
            count: left.count - count,
        };
        Some(part)
    })
}

/// Waits for all parts of a read. They have all been submitted; the first error is the command's.
async fn all<T>(mut parts: Vec<Io<T>>) -> Result<Vec<T>, BlockError> {
    if parts.len() == 1
        && let Some(only) = parts.pop()
    {
        return Ok(vec![only.await?]);
    }
    // Every part is waited for even if one has failed: the command is in execution as long as any part is.
    let results = futures_util::future::join_all(parts).await;
    results.into_iter().collect()
}

/// Waits for all parts of a write. What was done in part is not called "not begun".
async fn all_written(parts: Vec<Io<()>>) -> Result<(), BlockError> {
    let results = futures_util::future::join_all(parts).await;
    let is_unknown = results.contains(&Err(BlockError::Unknown));
    let is_begun = results.contains(&Ok(()));
    match results.into_iter().collect() {
        Err(_) if is_unknown => Err(BlockError::Unknown),
        Err(BlockError::NotReady) if is_begun => Err(BlockError::Unknown),
        outcome => outcome,
    }
}

async fn write(
    access: CommandDevice<'_>,
    range: LbaRange,
    info: &DeviceInfo,
    data: &[Bytes],
    durability: Durability,
) -> Result<Pieces, BlockError> {
    all_written(write_parts(access, range, info, data, durability)).await?;
    Ok(Pieces::new())
}

fn write_parts(
    access: CommandDevice<'_>,
    range: LbaRange,
    info: &DeviceInfo,
    data: &[Bytes],
    durability: Durability,
) -> Vec<Io<()>> {
    let mut rest = data.iter().cloned().collect();
    parts(range, info)
        .map(|part| {
            let bytes = part.count * u64::from(info.block_bytes);
            access.write(part.start, &take(&mut rest, bytes), durability)
        })
        .collect()
}

/// Takes `bytes` from the front of scattered data.
fn take(rest: &mut std::collections::VecDeque<Bytes>, bytes: u64) -> Vec<Bytes> {
    let mut left = usize::try_from(bytes).unwrap_or(usize::MAX);
    let mut taken = Vec::new();
    while left > 0
        && let Some(front) = rest.front_mut()
    {
        if front.len() <= left {
            left -= front.len();
            taken.extend(rest.pop_front());
        } else {
            taken.push(front.split_to(left));
            left = 0;
        }
    }
    taken
}

async fn compare(access: CommandDevice<'_>, range: BlockRange, info: &DeviceInfo, data: &[Bytes]) -> Outcome {
    if transfer_bytes(range, info)? != total(data) {
        return Err(Status::INVALID_SGL_LENGTH.dnr());
    }
    let reads = parts(range.lba_range(), info)
        .map(|part| access.read(part))
        .collect();
    let found = all(reads).await.map_err(|error| status_of(access, &error))?;
    let same = found
        .iter()
        .flat_map(|piece| piece.iter())
        .eq(data.iter().flat_map(|piece| piece.iter()));
    if same {
        Ok(Pieces::new())
    } else {
        Err(Status::COMPARE_FAILURE.dnr())
    }
}

/// Compare and Write, as one step: at a shared volume's owner, and otherwise among this registry's commands.
async fn execute_fused(first: IoRequest, second: IoRequest) -> Finished {
    let commands = (NvmCommand::parse(&first.sqe), NvmCommand::parse(&second.sqe));
    let (compared, written) = match commands {
        (Ok(NvmCommand::Compare { range }), Ok(NvmCommand::Write { range: target, fua }))
            if range == target && first.sqe.nsid == second.sqe.nsid =>
        {
            compare_and_write(&first, &second, range, fua).await
        }
        // Nothing else can be fused, and both halves are of the same blocks.
        _ => (
            Err(Status::INVALID_FIELD.dnr()),
            Err(Status::ABORTED_FAILED_FUSED),
        ),
    };
    Finished {
        first: Some(finish(&first, Op::Compare, total(&first.data), compared)),
        completion: finish(&second, Op::Write, total(&second.data), written),
    }
}

async fn compare_and_write(
    first: &IoRequest,
    second: &IoRequest,
    range: BlockRange,
    fua: bool,
) -> (Outcome, Outcome) {
    let not_written = Err(Status::ABORTED_FAILED_FUSED);
    let checked = admitted(first).and_then(|compare| Ok((compare, admitted(second)?)));
    let (comparing, writing) = match checked {
        Ok(both) => both,
        Err(status) => return (Err(status), not_written),
    };
    if !comparing.open.namespace.offers_fused && !comparing.open.is_shared_volume() {
        return (Err(Status::INVALID_FIELD.dnr()), not_written);
    }
    let info = comparing.open.info();
    match transfer_bytes(range, &info) {
        Ok(bytes) if bytes == total(&first.data) && bytes == total(&second.data) => {}
        Ok(_) => return (Err(Status::INVALID_SGL_LENGTH.dnr()), not_written),
        Err(status) => return (Err(status), not_written),
    }
    if comparing.open.is_shared_volume() {
        return extended::compare_and_write(writing, range.start, gather(&first.data), gather(&second.data))
            .await;
    }
    // All other writes wait meanwhile, and what is compared may lie on drives that are offline. Nothing is written yet.
    let compared = async {
        let pass = enter(comparing, Kind::Exclusive).await;
        let pass = pass.map_err(|late| status_of(writing, &late))?;
        compare(comparing, range, &info, &first.data).await?;
        Ok(pass)
    };
    let timeout = async {
        match comparing.gives_up() {
            true => tokio::time::sleep(COMPARE_WAIT).await,
            false => std::future::pending().await,
        }
    };
    let compared = tokio::select! {
        compared = compared => compared,
        () = timeout => Err(Status::ANA_TRANSITION),
    };
    let _pass = match compared {
        Ok(pass) => pass,
        Err(status) => return (Err(status), not_written),
    };
    let written = match not_late(writing) {
        Ok(()) => write(writing, range.lba_range(), &info, &second.data, durability(fua)).await,
        Err(late) => Err(late),
    };
    (
        Ok(Pieces::new()),
        written.map_err(|error| status_of(writing, &error)),
    )
}

/// The ranges of a Dataset Management that are not empty.
fn dsm_ranges(data: &[u8], count: u16, info: &DeviceInfo) -> Result<Vec<LbaRange>, Status> {
    let bytes = usize::from(count) * size_of::<DsmRange>();
    let data = data.get(..bytes).ok_or(Status::INVALID_SGL_LENGTH.dnr())?;
    let mut ranges = Vec::with_capacity(usize::from(count));
    for range in data.chunks_exact(size_of::<DsmRange>()) {
        let range = DsmRange::read_from_bytes(range).map_err(|_| Status::INVALID_SGL_LENGTH.dnr())?;
        let range = LbaRange {
            start: Lba(range.slba.get()),
            count: u64::from(range.nlb.get()),
        };
        if !range.is_within(info.blocks) {
            return Err(Status::LBA_OUT_OF_RANGE.dnr());
        }
        if range.count > 0 {
            ranges.push(range);
        }
    }
    Ok(ranges)
}
