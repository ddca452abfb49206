//! Refuses to overwrite a drive that has another user. `--force` does not override these checks.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_block::drive::Drive;
use weft_block::{BlockError, Device, label};
use weft_buffer::Bytes;
use weft_proto::nvme::command::LogPageId;
use weft_proto::nvme::log::SmartLog;
use weft_proto::units::{Lba, LbaRange, MIB};
use zerocopy::FromBytes as _;

use super::external::Connected;

/// How long a namespace that holds data is watched. A cluster of up to 160 drives advances the write mark of an external drive
/// within ten seconds, and restores a lost reservation as soon.
const WATCH_TIME: Duration = Duration::from_secs(15);
/// How long a namespace is watched whose ends are blank. Its host may write in between.
const BLANK_WATCH_TIME: Duration = Duration::from_secs(1);
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A process that only probes a drive has closed it within so many pauses.
const LOCAL_ATTEMPTS: u32 = 5;
const LOCAL_PAUSE: Duration = Duration::from_millis(100);

/// Checks that a local drive, which the caller has locked, has no user that the lock does not keep out. If the caller
/// `overwrites` the drive, a process that merely has the drive open counts too.
pub(crate) async fn expect_no_local_user(drive: &Drive, overwrites: bool) -> anyhow::Result<()> {
    let mut attempts = 1..LOCAL_ATTEMPTS;
    while let Some(user) = drive
        .other_user(overwrites)
        .await
        .context("look for other users")?
    {
        ensure!(
            attempts.next().is_some(),
            "it is in use {user}; end that use first"
        );
        tokio::time::sleep(LOCAL_PAUSE).await;
    }
    Ok(())
}

/// What the users of a namespace change.
#[derive(PartialEq, Eq)]
struct Traces {
    /// The first and the last MiB, which have the write mark of a drive and the superblock of a file system.
    ends: [Vec<Bytes>; 2],
    reservation_generation: u32,
    /// The target's count of write commands, if it keeps one for the namespace.
    writes: Option<u64>,
}

/// Checks that no host uses a namespace. A target does not list the hosts that are connected, so this watches for
/// their traces.
pub(super) async fn expect_idle_namespace(own: &Connected) -> anyhow::Result<()> {
    let mut first = None;
    let is_blank = label::expect_empty(&own.device).await.is_ok();
    let time = if is_blank { BLANK_WATCH_TIME } else { WATCH_TIME };
    let last_mib = own.device.info().bytes().saturating_sub(MIB);
    for _ in 0..=time.div_duration_f32(WATCH_INTERVAL) as u32 {
        if first.is_some() {
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
        let report = own
            .controller
            .reservation_report(own.nsid)
            .await
            .context("Reservation Report")?;
        let log = own
            .controller
            .log_page(LogPageId::SMART, own.nsid, size_of::<SmartLog>() as u32)
            .await;
        let log = log.ok().and_then(|page| SmartLog::read_from_bytes(&page).ok());
        let traces = Traces {
            ends: [
                read_mib(&own.device, 0).await?,
                read_mib(&own.device, last_mib).await?,
            ],
            reservation_generation: report.generation,
            writes: log.map(|log| log.host_writes[0].get()),
        };
        ensure!(
            first.as_ref().is_none_or(|first| *first == traces),
            "it is in use: another host or cluster has just written to it; stop that user first"
        );
        first = Some(traces);
    }
    Ok(())
}

/// Reads a MiB in commands that the target takes.
async fn read_mib(device: &Device, offset: u64) -> Result<Vec<Bytes>, BlockError> {
    let info = device.info();
    let block_bytes = u64::from(info.block_bytes);
    let step = u64::from(info.transfer_bytes_max).min(MIB);
    let end = (offset + MIB).min(info.bytes());
    let read = |at: u64| {
        device.read(LbaRange {
            start: Lba(at / block_bytes),
            count: step.min(end - at) / block_bytes,
        })
    };
    futures_util::future::try_join_all((offset..end).step_by(step as usize).map(read)).await
}
