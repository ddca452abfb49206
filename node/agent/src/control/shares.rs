//! The agent's end of the connection to this machine's share service (`weft_client::share_protocol`).

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};
use weft_client::Client;
use weft_client::share_protocol::{self, Duties, Duty, Request};
use weft_common::supervisor;
use weft_metadata::MetadataClient;
use weft_proto::id::{NodeId, VolumeId};
use weft_state::shares::ShareChange;

use super::certificates::SharedMap;
use super::inspector::Inspector;

/// The interval at which the service is told of the leader's confirmations.
const DUTIES_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after each look at the map, which visits every volume.
const MAP_PAUSE: Duration = Duration::from_millis(20);

/// A service that has not reported for this long counts as ended.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a change waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A volume with more ranges than this is not one whose first format was interrupted.
const RANGES_MAX: usize = 10_000;

/// How long a stopping agent waits for the leader to name a successor, and for all its shares to leave.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(25);

/// What the agent does for the share service.
#[derive(Clone)]
pub(super) struct ShareLink {
    pub(super) node: NodeId,
    pub(super) metadata: MetadataClient,
    pub(super) client: Client,
    pub(super) map: SharedMap,
    pub(super) inspector: Inspector,
}

async fn send(output: &mut OwnedWriteHalf, message: &impl Serialize) -> anyhow::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    Ok(output.write_all(line.as_bytes()).await?)
}

impl ShareLink {
    /// Starts to listen. An agent that cannot listen runs without shares.
    pub(super) fn serve(self, data_dir: &Path) {
        let listener = share_protocol::at_socket(data_dir, |path| {
            // The directory is this agent's alone, so the socket is that of an agent that has ended.
            let _ = std::fs::remove_file(path);
            UnixListener::bind(path)
        });
        let listener = listener.inspect_err(|error| tracing::warn!("this node cannot serve shares: {error}"));
        supervisor::spawn("share-link", async move {
            while let Ok(listener) = &listener {
                let Ok((stream, _)) = listener.accept().await else {
                    sleep(Duration::from_secs(1)).await;
                    continue;
                };
                let link = self.clone();
                tokio::spawn(async move {
                    if let Err(error) = link.reply(stream).await {
                        tracing::debug!("a connection of the share service has ended: {error:#}");
                    }
                });
            }
            std::future::pending::<()>().await;
        });
    }

    async fn reply(self, stream: UnixStream) -> anyhow::Result<()> {
        ensure!(stream.peer_cred()?.uid() == 0, "only root may serve shares");
        let (input, mut output) = stream.into_split();
        let mut lines = BufReader::new(input).lines();
        let request = lines.next_line().await?.context("no request")?;
        let text = |error: anyhow::Error| format!("{error:#}");
        match serde_json::from_str(&request)? {
            Request::Change(id, change) => {
                send(&mut output, &self.propose(id, change).await.map_err(text)).await
            }
            Request::DataRanges(id) => send(&mut output, &self.data_ranges(id).await.map_err(text)).await,
            Request::Follow => {
                let _only = self
                    .inspector
                    .claim_share_service()
                    .context("another share service is connected")?;
                tokio::select! {
                    ended = self.send_duties(output) => ended,
                    ended = self.take_reports(lines) => ended,
                }
            }
        }
    }

    async fn propose(&self, id: VolumeId, change: ShareChange) -> anyhow::Result<()> {
        let metadata = self.metadata.clone().with_deadline(LEADER_TIMEOUT);
        metadata.propose(change.of(id)).await?;
        Ok(())
    }

    async fn data_ranges(&self, id: VolumeId) -> anyhow::Result<Vec<Range<u64>>> {
        let map = self.map.get().context("the agent is starting")?.borrow().clone();
        let name = &map.volumes.get(&id).context("the share has been deleted")?.name;
        let contents = self.client.contents(name).await?;
        ensure!(contents.volume_id() == id, "the share has been renamed");
        let mut ranges = Vec::new();
        let mut next = Some(0);
        while let Some(offset) = next {
            let (page, following) = contents.changes(None, offset).await?;
            ranges.extend(page.iter().map(|range| range.offset..range.offset + range.length));
            ensure!(
                ranges.len() <= RANGES_MAX,
                "the volume holds data but no file system; revert it to a snapshot"
            );
            next = following;
        }
        Ok(ranges)
    }

    async fn send_duties(&self, mut output: OwnedWriteHalf) -> anyhow::Result<()> {
        let mut maps = self.map.get().context("the agent is starting")?.clone();
        maps.mark_changed();
        let mut duties = Duties::default();
        let mut due = Instant::now();
        loop {
            if let Ok(changed) = tokio::time::timeout_at(due, maps.changed()).await {
                changed?;
                let map = maps.borrow_and_update().clone();
                let shares = map
                    .shares()
                    .filter_map(|(volume, _)| Some((volume.id, Duty::of(&map, volume, self.node)?)));
                let shares = shares.collect();
                if duties.shares != shares {
                    duties.shares = shares;
                    due = Instant::now();
                }
            }
            if Instant::now() >= due {
                duties.confirmed_ago = self.inspector.report_accepted_at().map(|at| at.elapsed());
                send(&mut output, &duties).await?;
                due = Instant::now() + DUTIES_INTERVAL;
            }
            sleep(MAP_PAUSE).await;
        }
    }

    async fn take_reports(&self, mut lines: Lines<BufReader<OwnedReadHalf>>) -> anyhow::Result<()> {
        while let Some(line) = timeout(REPORT_TIMEOUT, lines.next_line()).await?? {
            self.inspector.set_share_service(serde_json::from_str(&line)?);
        }
        Ok(())
    }
}

/// Waits until the leader has moved the shares of a stopping `node`, or has found no other node for them.
pub(super) async fn wait_for_moves(node: NodeId, inspector: &Inspector) {
    let started = Instant::now();
    while started.elapsed() < RELEASE_TIMEOUT && inspector.has_share_service() {
        let map = inspector.served_map().await;
        let mut own = map.shares().filter(|(_, share)| share.server == Some(node));
        // A service that stops too, as in a pod, unmounts even without a successor, and needs this agent for that.
        let may_leave = started.elapsed() < SUCCESSOR_TIMEOUT || inspector.is_share_service_stopping();
        if map.shutdown.is_some() || !own.any(|(_, share)| share.successor.is_some() || may_leave) {
            return;
        }
        sleep(2 * MAP_PAUSE).await;
    }
}
