//! The runner's step that makes a group follow its selector.

use weft_message::{Message, message};
use weft_state::map::Volume;
use weft_state::scope::Listing;
use weft_state::services::replication::{Group, Outcome, ReplicationCommand, Site};
use weft_state::{ClusterMap, Scope};

use super::replica_of;
use crate::{Client, Error, ErrorKind, Result, VolumeOptions};

impl Client {
    /// Adds a replica for each volume of `peer` that the selector of the replication `name` newly selects, and takes the members
    /// out whose sources are gone. A volume that cannot get a replica is recorded, and does not stop the others. It is for agents.
    pub async fn follow_selector(&self, name: &str, peer: &Client) -> Result<()> {
        let mut scope = Scope::of_replication(name);
        let map = self.map_of(&scope).await?;
        let group = map.replication_group(name);
        let Some(selector) = group.and_then(|group| group.plan().selector.clone()) else {
            return Ok(());
        };
        let selected = Scope::of_list(Listing::Volumes(Some(selector.clone())));
        let site = peer.site(Some(&selected)).await;
        let site =
            site.map_err(|error| Error::new(error.kind(), message!("the other site: {}", error.message())))?;
        scope.uuids.extend(site.selected(&selector).map(Volume::lineage));

        let map = self.map_of(&scope).await?;
        let Some(group) = map.replication_group(name) else {
            return Ok(());
        };
        if let Some(arrivals) = group.arrivals(&map, &site) {
            let mut uncovered = None;
            for source in arrivals {
                match self.add_to_group(&map, &group, &site, source).await {
                    Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
                    Err(error) => uncovered = uncovered.or(Some(lacks_replica(source, &error))),
                    Ok(()) => {}
                }
            }
            let outcome = Outcome::Uncovered(uncovered);
            if !group.has_recorded(0, &outcome) {
                let group = name.to_owned();
                self.propose_replication(ReplicationCommand::Report {
                    group,
                    request: 0,
                    outcome,
                })
                .await?;
            }
        }
        let map = self.map_of(&scope).await?;
        match map
            .replication_group(name)
            .and_then(|group| group.departures(&map, &site))
        {
            Some(departures) => self.propose_replication(departures).await,
            None => Ok(()),
        }
    }

    /// The new replica is stored like the group's oldest replica, and never with less parity than its source.
    async fn add_to_group(
        &self,
        map: &ClusterMap,
        group: &Group<'_>,
        site: &Site,
        source: &Volume,
    ) -> Result<()> {
        map.check_source(site, source).map_err(Error::refused)?;
        if let Some(record) = &source.services.replication {
            return Err(Error::refused(message!(
                "run `weft replication delete {} --volume {}` at the other site",
                record.group,
                source.name
            )));
        }
        let oldest = group.members[0];
        let like = VolumeOptions::of(map, oldest);
        let parity = source.next_placement().geometry.m.max(1);
        let options = VolumeOptions {
            pool: like.pool,
            compression: like
                .compression
                .filter(|_| source.services.compression == Default::default()),
            geometry: Some(oldest.geometry).filter(|geometry| geometry.m >= parity),
            ..VolumeOptions::default()
        };
        let replica = replica_of(&options, source, &source.name, map)?;
        let new = self.new_replica(
            map,
            group.name(),
            site,
            source,
            &replica,
            group.plan().every_seconds,
        );
        let add = ReplicationCommand::Add(Box::new(new.await?));
        self.propose_volume(map, &replica, add.into()).await.map(drop)
    }
}

fn lacks_replica(source: &Volume, error: &Error) -> Message {
    message!(
        "the selected volume {} has no replica: {}",
        source.name,
        error.to_string()
    )
}
