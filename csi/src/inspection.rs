//! What the controller reads of a volume's contents, through its owner, for nodes that cannot ask the cluster.

use weft_client::{ByteRange, Client, Contents, ErrorKind, VolumeRecord};
use weft_host::format;
use weft_host::superblock::{BLOCK_BYTES, Superblock};

use crate::request::{Result, failed, status};

async fn read_block(contents: &Contents, offset: u64) -> weft_client::Result<Vec<u8>> {
    let length = BLOCK_BYTES;
    contents.read(ByteRange { offset, length }).await
}

/// Gives a volume the blank mark if it holds no data, and takes a mark away that is no longer true. Returns whether it
/// now has data or the mark. If it has neither, its node has to read all of it.
pub(crate) async fn mark_if_blank(client: &Client, volume: &VolumeRecord) -> Result<bool> {
    let contents = client.contents(&volume.name).await.map_err(status)?;
    let first = read_block(&contents, 0).await.map_err(status)?;
    let is_marked = first == format::blank_mark();
    if !is_marked && first.iter().any(|byte| *byte != 0) {
        return Ok(true);
    }
    let has_data = contents.has_data(BLOCK_BYTES).await.map_err(status)?;
    if is_marked != has_data || !volume.allowed_hosts.is_empty() {
        return Ok(is_marked || has_data);
    }
    if has_data {
        contents.write(0, vec![0; first.len()]).await.map_err(status)?;
        return Ok(true);
    }
    match contents.write(0, format::blank_mark()).await {
        // The rest of a pool that is low on space is kept for hosts.
        Err(error) if error.kind() == ErrorKind::Refused => {
            tracing::warn!(
                volume = volume.name,
                %error,
                "cannot mark the volume as blank; its node will read all of it"
            );
            Ok(false)
        }
        written => written.map(|()| true).map_err(status),
    }
}

/// Whether the volume has a file system that was not unmounted cleanly, such as one from a snapshot of a mounted
/// volume.
pub(crate) async fn needs_recovery(client: &Client, volume: &str) -> Result<bool> {
    let contents = client.contents(volume).await.map_err(status)?;
    let Some(superblock) = Superblock::parse(&read_block(&contents, 0).await.map_err(status)?) else {
        return Ok(false);
    };
    let runtime = tokio::runtime::Handle::current();
    let search = move || {
        superblock.needs_recovery(contents.size_bytes(), |offset| {
            runtime.block_on(read_block(&contents, offset))
        })
    };
    tokio::task::spawn_blocking(search)
        .await
        .map_err(failed)?
        .map_err(status)
}

/// Returns the type of the file system of `VOLUME` or `VOLUME@SNAPSHOT`, if it can be read and is one that Weft
/// creates.
pub(crate) async fn filesystem_type(client: &Client, source: &str) -> Result<Option<&'static str>> {
    let read = async { read_block(&client.contents(source).await?, 0).await };
    match read.await {
        Ok(first) => Ok(Superblock::parse(&first).map(|found| found.kind)),
        Err(error) if error.kind() == ErrorKind::Unreachable => Err(status(error)),
        // A source that is locked or has lost this block can still be cloned.
        Err(_) => Ok(None),
    }
}
