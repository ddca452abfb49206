//! The runner's step that makes a group follow its selector.

use weft_message::{Message, Reason, message};
use weft_state::map::Volume;
use weft_state::scope::Listing;
use weft_state::services::replication::{Group, Outcome, ReplicationCommand, Site};
use weft_state::{ClusterMap, Scope};

use super::{counterparts, replica_of};
use crate::{Client, Error, ErrorKind, Result, VolumeOptions};

/// Chooses the other site's volumes that belong to the members of `group`, or that its selector selects.
pub(super) fn with_selected(group: &Group<'_>) -> Scope {
    let listing = group
        .plan()
        .selector
        .clone()
        .map(|selector| Listing::Volumes(Some(selector)));
    Scope {
        page: listing.and_then(|listing| Scope::of_list(listing).page),
        ..counterparts(group)
    }
}

impl Client {
    /// Adds a replica for each volume of `peer` that the selector of the replication `name` newly selects, and takes the members
    /// out whose sources are gone. A volume that cannot get a replica is recorded, and does not stop the others. It is for agents.
    pub async fn follow_selector(&self, name: &str, peer: &Client) -> Result<()> {
        let scope = Scope::of_replication(name);
        let map = self.map_of(&scope).await?;
        let Some(group) = map.replication_group(name) else {
            return Ok(());
        };
        let selected = with_selected(&group);
        let of_peer = |error: &Error| message!("the other site: {}", error.message());
        let site = match peer.site(Some(&selected)).await {
            Ok(site) => site,
            // The members that the credential covers go on.
            Err(error) if error.is_denial() => {
                return self.record_uncovered(name, Some(of_peer(&error))).await;
            }
            Err(error) => return Err(Error::new(error.kind(), of_peer(&error))),
        };

        // This frees the names for the arrivals.
        self.set_departures_aside(name, &site).await?;
        let map = self.map_of(&scope).await?;
        let Some(group) = map.replication_group(name) else {
            return Ok(());
        };
        let Some(arrivals) = group.arrivals(&map, &site) else {
            return Ok(());
        };
        let mut uncovered = None;
        for source in &arrivals {
            match self.add_to_group(&map, &group, &site, source).await {
                Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
                Err(error) => uncovered = uncovered.or(Some(lacks_replica(source, &error))),
                Ok(()) => {}
            }
        }
        if !arrivals.is_empty() {
            // The last members have had to stay until now.
            self.set_departures_aside(name, &site).await?;
        }
        self.record_uncovered(name, uncovered).await
    }

    pub(super) async fn set_departures_aside(&self, name: &str, site: &Site) -> Result<()> {
        let map = self.map_of(&Scope::of_replication(name)).await?;
        let group = map.replication_group(name);
        match group.and_then(|group| group.departures(&map, site)) {
            Some(departures) => self.propose_replication(departures).await,
            None => Ok(()),
        }
    }

    async fn record_uncovered(&self, name: &str, uncovered: Option<Message>) -> Result<()> {
        let map = self.map_of(&Scope::of_replication(name)).await?;
        let outcome = Outcome::Uncovered(uncovered);
        if map
            .replication_group(name)
            .is_none_or(|group| group.has_recorded(0, &outcome))
        {
            return Ok(());
        }
        let report = ReplicationCommand::Report {
            group: name.to_owned(),
            request: 0,
            outcome,
        };
        self.propose_replication(report).await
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
        let is_paired = |volume: &&Volume| group.members.iter().any(|own| own.lineage() == volume.lineage());
        // A volume that returns from the trash is still in the group at its site.
        let is_returning = site
            .volumes
            .iter()
            .filter(is_paired)
            .any(|other| source.is_grouped_with(other));
        if let Some(record) = source.services.replication.as_ref().filter(|_| !is_returning) {
            return Err(Error::refused(format!(
                "it is in replication {} at the other site, and cannot be in two; change its labels, or take it out there",
                record.group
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
    let remedy = if matches!(error.reason(), Reason::NameTaken { .. }) {
        "; rename or delete the volume that has its name here"
    } else {
        ""
    };
    message!(
        "the selected volume {} has no replica: {}{remedy}",
        source.name,
        error.to_string()
    )
}
