//! Releases chunks from quarantine while their writer lives (`docs/design/rebuild.md`, "Leaving quarantine").

use weft_proto::band::ChunkAddress;
use weft_proto::id::IncarnationId;

use crate::command::drives::QuarantinedChunk;
use crate::{ClusterState, Refusal, Reply};

/// Chunks of one drive in one listing, which bounds the size of a reply and of a log entry.
pub const QUARANTINE_LISTED_MAX: usize = 256;

impl ClusterState {
    /// Lists the chunks in quarantine that `writer` could release.
    #[must_use]
    pub fn quarantined(&self, writer: IncarnationId) -> Vec<QuarantinedChunk> {
        let of_drives = self.chunks.iter().flat_map(|(drive, chunks)| {
            let entries = chunks.quarantine.iter();
            entries
                .filter(move |(_, entry)| entry.writer == writer && entry.ticket != 0)
                .take(QUARANTINE_LISTED_MAX)
                .map(|(offset_mib, entry)| QuarantinedChunk {
                    chunk: ChunkAddress {
                        drive: *drive,
                        offset_mib: *offset_mib,
                    },
                    ticket: entry.ticket,
                })
        });
        of_drives.collect()
    }

    pub(crate) fn release_quarantined(
        &mut self,
        writer: IncarnationId,
        chunks: &[QuarantinedChunk],
    ) -> Result<Reply, Refusal> {
        if !self.map.is_live(writer) {
            return Err(Refusal::IncarnationIsDead(writer));
        }
        let mut reply = Reply::Unchanged;
        for QuarantinedChunk { chunk, ticket } in chunks {
            let Some(of_drive) = self.chunks.get_mut(&chunk.drive) else {
                continue;
            };
            let entry = of_drive.quarantine.get(&chunk.offset_mib).copied();
            if let Some(entry) =
                entry.filter(|entry| entry.writer == writer && entry.ticket == *ticket && *ticket != 0)
            {
                of_drive.quarantine.remove(&chunk.offset_mib);
                self.release(*chunk, entry.size);
                reply = Reply::Applied;
            }
        }
        Ok(reply)
    }
}
