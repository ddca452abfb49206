//! A host's command, and its execution by an engine.

use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::{BlockError, Durability, Extended, Response};
use weft_buffer::Bytes;
use weft_proto::id::{HostId, SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, LbaRange};
use weft_volume::gate::Caller;

use super::agent::{Agent, Serving};

/// A host's command.
#[derive(Clone, Debug)]
pub(super) struct HostCommand {
    pub(super) volume: VolumeId,
    pub(super) range: LbaRange,
    pub(super) operation: Operation,
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Read,
    ReadSnapshot(SnapshotId),
    Write(Bytes),
    Zeroes,
    Deallocate,
    /// In the name of this host. It completes with one byte after a miscompare, and with the report that was asked for.
    Extended(HostId, Box<Extended>),
}

/// The identity of every host but those that [`super::sharing`] fences.
pub(super) const TRUSTED: HostId = HostId([0; 16]);

/// A submitted command. It completes with the data of a read, and with no bytes otherwise.
pub(super) type InFlight = LocalBoxFuture<'static, Result<Bytes, BlockError>>;

impl Agent {
    /// Submits a command to a local engine. This call fixes its position in the engine's order of commands.
    pub(super) fn execute(&self, serving: Serving, command: &HostCommand) -> InFlight {
        let Serving {
            owner,
            engine,
            gate,
            lease_lost,
        } = serving;
        let (volume, range) = (command.volume, command.range);
        let (cluster, process) = (Rc::clone(&self.cluster), self.process.id);
        let (mut written, device) = (None, gate.device(Caller::new(TRUSTED)));
        let io = match &command.operation {
            Operation::Read | Operation::ReadSnapshot(_) => {
                let size_bytes = weft_block::BlockDevice::info(&engine).blocks * BLOCK_BYTES as u64;
                let read = match command.operation {
                    Operation::ReadSnapshot(id) => engine.snapshot_device(id, size_bytes).read(range),
                    _ => device.read(range),
                };
                let reading = async move {
                    let bytes = lease_lost.guard(read).await?;
                    cluster.watch.completed(volume, owner, process);
                    Ok(bytes)
                };
                return reading.boxed_local();
            }
            Operation::Extended(host, command) => {
                let io = gate.device(Caller::new(*host)).extended(command);
                let executing = async move {
                    let response = lease_lost.guard(io).await?;
                    cluster.watch.completed(volume, owner, process);
                    Ok(match response {
                        Response::Done => Bytes::new(),
                        Response::Miscompare => Bytes::from_static(&[1]),
                        Response::Reservations(status) => status.to_bytes().into(),
                        other => panic!("no simulated host is answered with {other:?}"),
                    })
                };
                return executing.boxed_local();
            }
            Operation::Write(bytes) => {
                written = Some(bytes.clone());
                device.write(range.start, std::slice::from_ref(bytes), Durability::Durable)
            }
            Operation::Zeroes => device.write_zeroes(range, false, Durability::Durable),
            Operation::Deallocate => device.deallocate(vec![range]),
        };
        let writing = async move {
            lease_lost.guard(io).await?;
            if let Some(bytes) = written {
                cluster.watch.acknowledged(volume, range, &bytes);
            }
            cluster.watch.completed(volume, owner, process);
            Ok(Bytes::new())
        };
        writing.boxed_local()
    }
}
