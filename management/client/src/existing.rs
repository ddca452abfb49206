//! Creation that may be repeated: an object that exists is compared with the one that was asked for.

use std::fmt::Display;

use serde::Serialize;
use weft_message::{Reason, message};
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::classes::format_classes;
use weft_state::command::NewPool;
use weft_state::map::DriveClass;
use weft_state::map::{Pool, Volume};
use weft_state::model::Operation;

use crate::{Client, Error, ErrorKind, Result, SnapshotInfo, VolumeSpec, format_bytes, view};

/// A volume that exists as it was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EnsuredVolume {
    /// Its size.
    pub bytes: u64,
    /// Its name.
    pub volume: String,
    /// Whether it existed before the call.
    pub existed: bool,
    /// Its erasure code, unless a clone was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ec: Option<String>,
}

impl Client {
    /// Creates a volume unless it exists with the size, pool and block size of `spec`, and with its erasure code, hosts
    /// and labels if it names any.
    ///
    /// # Errors
    /// As [`Client::create_volume`]. `Refused`, with each difference, if the existing volume differs.
    pub async fn create_volume_if_not_exists(&self, spec: &VolumeSpec) -> Result<EnsuredVolume> {
        // Creating first leaves no gap in which another client could take the name.
        let (existed, ec) = match self.create_volume(spec).await {
            Ok(created) => (false, created.ec),
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_denial() => {
                let map = self.map_with(&spec.name).await?;
                let found = map.volume_named(&spec.name).ok_or(error)?;
                compare_volume(&map, found, spec)?;
                (true, Some(found.geometry.to_string()))
            }
            Err(error) => return Err(error),
        };
        Ok(EnsuredVolume {
            bytes: spec.size_bytes(),
            volume: spec.name.clone(),
            existed,
            ec,
        })
    }
}

impl Client {
    /// Like [`Client::create_volume_if_not_exists`], for a clone. A volume that exists must be a clone of this snapshot.
    ///
    /// # Errors
    /// As [`Client::clone_volume`]. `Refused`, with each difference, if the existing volume differs.
    pub async fn clone_volume_if_not_exists(
        &self,
        volume: &str,
        snapshot: &str,
        spec: &VolumeSpec,
    ) -> Result<EnsuredVolume> {
        let existed = match self.clone_volume(volume, snapshot, spec).await {
            Ok(_) => false,
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_denial() => {
                let map = self.map_of(&Scope::named(&spec.name).and_named(volume)).await?;
                let found = map.volume_named(&spec.name).ok_or(error)?;
                let base = found.services.cloned_from().and_then(|base| map.base(&base));
                let base = base.map_or("none".to_owned(), |(source, own)| {
                    format!("{}@{}", source.name, own.name)
                });
                // The cluster may have flattened the clone since the first request.
                let wanted = map
                    .volume_named(volume)
                    .and_then(|source| source.services.snapshot_named(snapshot));
                if wanted.is_none_or(|(_, wanted)| found.services.flattening.former_base != Some(wanted.uuid))
                {
                    let source = difference("source", base, format!("{volume}@{snapshot}"));
                    refuse_differences("volume", &spec.name, vec![source])?;
                }
                compare_volume(&map, found, spec)?;
                true
            }
            Err(error) => return Err(error),
        };
        Ok(EnsuredVolume {
            bytes: spec.size_bytes(),
            volume: spec.name.clone(),
            existed,
            ec: None,
        })
    }

    /// Like [`Client::clone_volume_if_not_exists`], for a clone of the volume's present contents. It first takes the
    /// snapshot `base`, unless an earlier attempt has taken it, so `base` must be a name that only this clone uses.
    ///
    /// # Errors
    /// As [`Client::create_snapshots`] and [`Client::clone_volume_if_not_exists`]. If the clone is refused, a snapshot that
    /// this call has taken is deleted.
    pub async fn clone_live_volume(
        &self,
        volume: &str,
        base: &str,
        spec: &VolumeSpec,
    ) -> Result<EnsuredVolume> {
        let (_, had_base) = self.create_snapshots_if_not_exist(&[volume], base).await?;
        let ensured = self.clone_volume_if_not_exists(volume, base, spec).await;
        // After a timeout the clone may still be created.
        if !had_base
            && ensured
                .as_ref()
                .is_err_and(|error| error.kind() != ErrorKind::Unreachable)
        {
            // If this fails, the driver's periodic collection deletes the snapshot.
            let _ = self.delete_snapshot(volume, base, false).await;
        }
        ensured
    }

    /// Like [`Client::create_snapshots`], unless these volumes have snapshots of this name that were taken at one point.
    /// Also returns whether they had.
    pub async fn create_snapshots_if_not_exist(
        &self,
        volumes: &[impl AsRef<str> + Sync],
        name: &str,
    ) -> Result<(Vec<SnapshotInfo>, bool)> {
        let error = match self.create_snapshots(volumes, name).await {
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_denial() => error,
            result => return Ok((result?, false)),
        };
        let map = self
            .map_of(&crate::snapshot::scope_of(volumes).and_clones())
            .await?;
        let existing = volumes.iter().filter_map(|volume| {
            let volume = map.volume_named(volume.as_ref())?;
            let (id, snapshot) = volume.services.snapshot_named(name)?;
            Some(SnapshotInfo::new(&map, volume, id, snapshot))
        });
        let found = Vec::from_iter(existing);
        let is_one_point = |pair: &[SnapshotInfo]| pair[0].group.is_some() && pair[0].group == pair[1].group;
        match !found.is_empty() && found.len() == volumes.len() && found.windows(2).all(is_one_point) {
            true => Ok((found, true)),
            false => Err(error),
        }
    }
}

fn compare_volume(map: &ClusterMap, volume: &Volume, spec: &VolumeSpec) -> Result<()> {
    let name = &volume.name;
    if !volume.allows(Operation::Maintain) {
        return Err(Error::refused(format!("volume {name} is being deleted"))
            .because(Reason::Busy)
            .with_hint("try again when it is gone"));
    }
    volume.check_allows(Operation::Use)?;
    let wanted = spec.resolve(map)?;
    let mut sizes = [volume.size_bytes, spec.size_bytes()].map(format_bytes);
    if sizes[0] == sizes[1] {
        // Rounding must not hide a difference.
        sizes = [volume.size_bytes, spec.size_bytes()].map(|bytes| format!("{bytes} bytes"));
    }
    let geometry = volume.next_geometry.unwrap_or(volume.geometry);
    let compression = volume.services.compression;
    let room = volume.room().unwrap_or_default();
    let switch = |is_on| if is_on { "on" } else { "off" };
    let kind = |is_share| if is_share { "share" } else { "volume" };
    let mut differences = vec![
        difference("size", &sizes[0], &sizes[1]),
        difference("pool", view::pool_name(map, volume.pool).as_str(), spec.pool()),
        difference(
            "erasure code",
            geometry,
            spec.options.geometry.unwrap_or(geometry),
        ),
        difference(
            "encryption",
            switch(volume.services.is_encrypted()),
            switch(spec.options.encrypt),
        ),
        difference(
            "compression",
            compression,
            spec.options.compression.unwrap_or(compression),
        ),
        difference(
            "list of filters",
            weft_proto::filter::format(&volume.services.filters),
            weft_proto::filter::format(&spec.options.filters),
        ),
        difference(
            "guarantee",
            switch(volume.is_guaranteed()),
            switch(spec.options.guarantee.unwrap_or(volume.is_guaranteed())),
        ),
        difference(
            "kind",
            kind(volume.share().is_some()),
            kind(spec.options.is_share),
        ),
        difference("room", room, spec.options.room.as_deref().unwrap_or(room)),
        difference("block size", volume.block_bytes, spec.block_bytes()),
    ];
    let labels = wanted.labels.iter();
    let missing = labels.filter(|(key, value)| volume.services.labels.get(*key) != Some(value));
    differences.extend(missing.map(|(key, value)| Some(format!("it lacks the label {key}={value}"))));
    refuse_differences("volume", name, differences).map_err(|error| {
        error.with_hint(message!(
            "choose another name, or grow it with `weft volume resize`, or change its settings with `weft volume set`"
        ))
    })
}

/// Checks that an existing pool has the settings of `new`.
pub(crate) fn compare_pool(pool: &Pool, new: &NewPool, shards_per_domain: u8) -> Result<()> {
    let mut classes = [&pool.drive_classes(), &new.classes].map(format_classes);
    // A pool that was created for all classes may have left out slower ones since.
    if new.classes == DriveClass::ALL.into() && !pool.has_named_classes {
        classes = Default::default();
    }
    let differences = vec![
        difference("erasure code", pool.configured_geometry(), new.geometry),
        difference("failure domain", pool.domain, new.domain),
        difference(
            "number of shards per domain",
            pool.shards_per_domain,
            shards_per_domain,
        ),
        difference("set of drive classes", &classes[0], &classes[1]),
    ];
    refuse_differences("pool", &pool.name, differences).map_err(|error| {
        error.with_hint(message!(
            "choose another name; `weft pool set` changes its settings"
        ))
    })
}

fn difference<T: PartialEq + Display>(field: &str, found: T, wanted: T) -> Option<String> {
    (found != wanted).then(|| format!("its {field} is {found}, not {wanted}"))
}

fn refuse_differences(noun: &str, name: &str, differences: Vec<Option<String>>) -> Result<()> {
    let differences: Vec<String> = differences.into_iter().flatten().collect();
    if differences.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "{noun} {name} already exists and differs ({})",
        differences.join("; ")
    ))
    .because(Reason::Differs {
        noun: noun.to_owned(),
        name: name.to_owned(),
    }))
}
