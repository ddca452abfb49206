//! `weft backup restore`: fills a volume that is named after the backup, and gives it its name at the end.

use std::cell::RefCell;

use serde_json::json;
use weft_backup::Sink;
use weft_client::{Contents, Reference, VolumeSpec, format_bytes, validate};

use super::{named, of_volume};
use crate::args::backup::RepositoryArgs;
use crate::args::services::NewVolumeArgs;
use crate::cli::exit::Exit;
use crate::cli::transfer::Meter;
use crate::cli::{Failure, Result, Session};

struct NewVolume {
    contents: Contents,
    meter: RefCell<Meter>,
}

impl Sink for NewVolume {
    async fn write(&self, offset: u64, data: Vec<u8>) -> weft_backup::Result<()> {
        self.contents.write(offset, data).await.map_err(of_volume)?;
        self.meter.borrow_mut().set(offset);
        Ok(())
    }
}

/// Returns the end of the last block that has been written.
async fn written_to(contents: &Contents) -> Result<u64> {
    let (mut end, mut next) = (0, Some(0));
    while let Some(offset) = next {
        let ranges;
        (ranges, next) = contents.changes(None, offset).await?;
        end = ranges.last().map_or(end, |last| last.offset + last.length);
    }
    Ok(end)
}

impl Session {
    pub(super) async fn restore_backup(
        &self,
        source: &str,
        name: &str,
        new: NewVolumeArgs,
        no_encrypt: bool,
        place: &RepositoryArgs,
    ) -> Result<()> {
        validate::name("volume name", name)?;
        let (source, repository) = (Reference::parse(source)?, place.open().await?);
        let refused = |message: String| Err(Failure::Error(Exit::Refused, weft_proto::nqn::escape(&message)));
        let entries = repository.list(Some(source.volume)).await?;
        let chosen = named(entries.iter().filter(|entry| entry.is_complete), Some(source))?;
        // It could be the newest.
        if let Some(damaged) = chosen.iter().find(|entry| entry.manifest.is_none()) {
            return refused(format!("backup {} is damaged; name another one", damaged.name));
        }
        let manifest = chosen
            .last()
            .and_then(|entry| entry.manifest.as_ref())
            .expect("one that is not damaged");
        let (backup, map) = (&manifest.description, self.client.map().await?);
        if map.volume_named(name).is_some() {
            return refused(format!(
                "volume {name} exists; a restore creates a new volume, so choose another name"
            ));
        }
        let partial = format!(
            "{name:.100}.restoring-{:016x}",
            u128::from_be_bytes(backup.snapshot_uuid) as u64
        );
        let mut spec = VolumeSpec::new(&partial, backup.size_bytes);
        (spec.block_bytes, spec.encrypt) = (backup.block_bytes, backup.encrypted && !no_encrypt);
        spec.compression = Some(backup.compression).filter(|codec| !codec.is_off());
        new.apply(&mut spec);
        if spec.size_bytes < backup.size_bytes {
            return refused(format!(
                "--size is less than the backup's {}",
                format_bytes(backup.size_bytes)
            ));
        }
        match map.volume_named(&partial) {
            Some(known)
                if known.size_bytes != spec.size_bytes || known.services.key.is_some() != spec.encrypt =>
            {
                return refused(format!(
                    "an interrupted restore had other options; run `weft volume delete {partial}`"
                ));
            }
            Some(_) => eprintln!("weft: resuming the restore into volume {partial}"),
            None => drop(self.client.create_volume(&spec).await?),
        }
        let fill = async {
            let contents = self.client.contents(&partial).await?;
            let (written_to, meter) = (
                written_to(&contents).await?,
                RefCell::new(Meter::new(Some(backup.size_bytes))),
            );
            repository
                .restore(manifest, &NewVolume { contents, meter }, written_to)
                .await?;
            Ok::<_, Failure>(self.client.rename_volume(&partial, name).await?)
        };
        fill.await.inspect_err(|_| {
            eprintln!("weft: run the command again to resume, or `weft volume delete {partial}`")
        })?;
        let result = json!({ "volume": name, "bytes": spec.size_bytes, "backup": backup.name.to_string() });
        self.output.one(&result, |_| {
            format!("volume {name} restored from backup {}\n", backup.name)
        });
        Ok(())
    }
}
