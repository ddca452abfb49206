//! Records a Raft log that exercises `apply`, up to the first snapshot: that is the state the log replays to.
//!
//! One real agent leads. The other nodes and their drives exist only in the metadata, so pools can be large, and they
//! are kept nearly full, where the reserve decides which grants are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::watch;
use weft_metadata::{ClientError, MetadataClient};
use weft_node::local_cluster::{Agents, Options};
use weft_proto::band::{Band, BandPurpose, ChunkSize, DriveClass, Geometry, RootPointer, RootUpdate, Tier};
use weft_proto::id::{DriveUuid, HostId, MapVersion, NodeId, PoolId, StripeNumber, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::scan_set::Coverage;
use weft_proto::space::SpaceUsage;
use weft_security::Key;
use weft_state::admission::SpaceCommand;
use weft_state::command::DriveCommand;
use weft_state::command::{BandProposal, NewDrive, NewNode, NewPool, NewVolume, ReplacementRequest};
use weft_state::constants::Constant;
use weft_state::healing::{HealCommand, PolicySetting};
use weft_state::map::{DomainLevel, DriveHome, IncarnationState, Origin, Phase, Presentation, Volume};
use weft_state::model::{GapCommand, Operation};
use weft_state::recovery::RecoveryCommand;
use weft_state::rule::PlacementCommand;
use weft_state::scan_sets::ScanSetCommand;
use weft_state::security::SecurityCommand;
use weft_state::services::ServiceCommand;
use weft_state::settings::StoredOptions;
use weft_state::shutdown::ShutdownCommand;
use weft_state::tiers::{FastPool, TierCommand};
use weft_state::{ClusterMap, Command, Feature, Level, Reply};

const NODES: u8 = 7;

/// A pool with one drive on each node.
struct PoolPlan {
    class: DriveClass,
    geometry: Geometry,
    drive_mib: u32,
    /// GiB of each volume.
    volumes: &'static [u64],
}

/// Each pool has another term of the reserve as its largest.
const POOLS: [PoolPlan; 3] = [
    PoolPlan {
        class: DriveClass::Tlc,
        geometry: Geometry { k: 4, m: 2 },
        drive_mib: 2000,
        volumes: &[1],
    },
    PoolPlan {
        class: DriveClass::Qlc,
        geometry: Geometry { k: 2, m: 1 },
        drive_mib: 300,
        volumes: &[1, 8],
    },
    PoolPlan {
        class: DriveClass::Scm,
        geometry: Geometry { k: 3, m: 2 },
        drive_mib: 16,
        volumes: &[1, 1, 1, 1, 1, 1],
    },
];

/// The number of proposals before the shutdown, which is then in the first snapshot.
const SHUTDOWN_AFTER: u32 = 1750;

struct Driver {
    client: MetadataClient,
    random: SmallRng,
    /// The sessions that keep the simulated nodes alive.
    sessions: BTreeMap<NodeId, watch::Receiver<bool>>,
    root_versions: BTreeMap<VolumeId, u64>,
    /// How often each kind of reply came, for the summary.
    replies: BTreeMap<String, u32>,
}

/// Returns a directory with `log` and `snapshots`.
pub(crate) async fn record(weft: &Path, directory: &Path, subnet: [u8; 3]) -> anyhow::Result<PathBuf> {
    let options = Options {
        drives: 0,
        ..crate::contents::options(weft.to_owned())
    };
    let mut agents = Agents::in_subnet(directory, options, subnet);
    agents.add()?;
    agents.form(1)?;
    let mut driver = Driver {
        client: MetadataClient::new(agents.control_addresses()),
        random: SmallRng::seed_from_u64(1),
        sessions: BTreeMap::new(),
        root_versions: BTreeMap::new(),
        replies: BTreeMap::new(),
    };
    driver.build_cluster(&agents.control_addresses()[0]).await?;
    let metadata = agents.list[0].config.data_dir.join("metadata");
    let mut is_shut_down = false;
    for step in 0.. {
        ensure!(step < 20_000, "no snapshot was written");
        if metadata.join("snapshots/current.snapshot").exists() {
            break;
        }
        if step == 500 {
            driver.begin_security().await?;
        }
        if !is_shut_down && driver.replies.values().sum::<u32>() >= SHUTDOWN_AFTER {
            is_shut_down = true;
            driver.end_in_shutdown().await?;
        }
        driver.step().await?;
    }
    if driver.client.map().await?.shutdown.is_some() {
        driver
            .propose(ShutdownCommand::Resume { decided_on: None }.into())
            .await?;
    }
    // Entries after the snapshot, for a member that starts from it.
    for _ in 0..200 {
        driver.step().await?;
    }
    agents.kill(0)?;
    println!("replies: {:?}", driver.replies);
    fs::remove_dir_all(metadata.join("state"))?;
    Ok(metadata)
}

impl Driver {
    /// A refusal is a reply like any other here: the command is in the log all the same.
    async fn propose(&mut self, command: Command) -> anyhow::Result<Reply> {
        let (reply, text) = match self.client.propose(command).await {
            Ok(reply) => (reply.clone(), format!("{reply:?}")),
            Err(ClientError::Refused(refusal)) => (Reply::Refused(refusal.clone()), format!("{refusal:?}")),
            Err(error) => return Err(error.into()),
        };
        let kind = text.split([' ', '(']).next().unwrap_or_default();
        *self.replies.entry(kind.to_owned()).or_default() += 1;
        Ok(reply)
    }

    /// The nodes have the real agent's address, so the leader's probes never find a closed port.
    async fn build_cluster(&mut self, address: &str) -> anyhow::Result<()> {
        let mut nodes = Vec::new();
        for index in 1..=NODES {
            let new = NewNode {
                name: format!("simulated{index}"),
                rack: None,
                control_address: address.to_owned(),
                nvme_address: address.replace(":7420", ":1"),
                data_dir: 1,
                max_level: Level::MAX,
            };
            let Reply::Node(node) = self.propose(Command::AddNode(new)).await? else {
                bail!("node {index} was refused");
            };
            for plan in &POOLS {
                let new = NewDrive {
                    uuid: DriveUuid(self.random.random()),
                    name: format!("{}{index}", plan.class),
                    home: DriveHome::Node(node),
                    class: plan.class,
                    start_mib: 1,
                    end_mib: 1 + plan.drive_mib + u32::from(index),
                    registrants_max: 64,
                    indirection_unit: Default::default(),
                    zones: None,
                };
                self.propose(Command::AddDrive(new)).await?.accepted()?;
            }
            nodes.push(node);
        }
        for node in nodes {
            self.restart(node).await?;
        }
        for plan in &POOLS {
            let new = NewPool {
                name: plan.class.to_string(),
                geometry: plan.geometry,
                domain: DomainLevel::Node,
                classes: BTreeSet::from([plan.class]),
            };
            let Reply::Pool(pool) = self.propose(Command::CreatePool(new)).await? else {
                bail!("pool {} was refused", plan.class);
            };
            for (index, gib) in plan.volumes.iter().enumerate() {
                let name = format!("{}-{index}", plan.class);
                let new = NewVolume {
                    subnqn: format!("nqn.2026-11.io.weft:fixture:{name}").parse()?,
                    name,
                    pool,
                    size_bytes: gib << 30,
                    block_bytes: 4096,
                    geometry: None,
                    uuid: self.random.random(),
                    allowed_hosts: BTreeSet::new(),
                    presentation: Presentation::Nodes(BTreeSet::new()),
                    preferred: None,
                    compression: Default::default(),
                    labels: Default::default(),
                    filters: Default::default(),
                    extra: Default::default(),
                };
                self.propose(Command::CreateVolume(new)).await?.accepted()?;
            }
        }
        let map = self.client.map().await?;
        if let Some(last) = map.volumes.values().next_back() {
            for command in crate::transfers::commands(last, map.level)? {
                self.propose(command).await?.accepted()?;
            }
        }
        Ok(())
    }

    /// Leaves a surrendered epoch, a detach that is not confirmed, a stall timeout and a shutdown in the state.
    async fn end_in_shutdown(&mut self) -> anyhow::Result<()> {
        let map = self.client.map().await?;
        let owned = map.volumes.values().filter(|found| {
            found.allows(Operation::Use)
                && found
                    .phase
                    .owner()
                    .is_some_and(|owner| map.is_live(owner.incarnation))
        });
        let found = owned.max_by_key(|found| matches!(found.phase, Phase::Serving { .. }));
        let found = found.context("no volume has an owner")?;
        let (volume, epoch, host) = (
            found.id,
            found.epoch,
            "nqn.2026-11.org.example:detached".parse::<Nqn>()?,
        );
        let allow = Command::AllowHost {
            volume,
            host: host.clone(),
            shared: map.stated_sharing(Some(true)),
        };
        let detach = Command::Batch(vec![allow, Command::DisallowHost { volume, host }]);
        let setting = PolicySetting::StallTimeoutSeconds;
        for command in [
            detach.clone(),
            Command::ConfirmWithdrawal {
                volume,
                epoch,
                version: MapVersion(u64::MAX),
            },
            detach,
            Command::Surrender {
                volume,
                epoch,
                in_doubt: Vec::new(),
                to: found.phase.owner().context("no owner")?.node,
            },
            Command::Heal(HealCommand::SetPolicy { setting, value: 7 }),
            ShutdownCommand::Begin.into(),
        ] {
            self.propose(command).await?;
        }
        Ok(())
    }

    /// Starts a new incarnation of the node, registered on every drive. The previous one is dead from then on.
    async fn restart(&mut self, node: NodeId) -> anyhow::Result<()> {
        let start = Command::StartIncarnation {
            node,
            host_id: HostId(self.random.random()),
            key: self.random.random_range(1..u64::MAX),
            max_level: Level::MAX,
        };
        let Reply::Incarnation(incarnation) = self.propose(start).await? else {
            bail!("node {node} did not start");
        };
        self.sessions.insert(node, self.client.session(incarnation));
        let drives = self.client.map().await?.drives.into_keys().collect();
        self.propose(Command::RecordRegistrations { incarnation, drives })
            .await?;
        Ok(())
    }

    async fn step(&mut self) -> anyhow::Result<()> {
        let map = self.client.map().await?;
        let pools = map.pools.values().filter(|pool| pool.name != "default");
        let pool = pools.choose(&mut self.random).context("no pool")?.id;
        let volumes = map.volumes.values().filter(|volume| volume.pool == pool);
        let volume = volumes.choose(&mut self.random).context("no volume")?;
        let node = *self.sessions.keys().choose(&mut self.random).context("no node")?;
        let bands = self.client.bands(volume.id).await?.unwrap_or_default();
        let dead = map
            .incarnations
            .values()
            .find(|found| found.state == IncarnationState::Dead);
        let (id, epoch) = (volume.id, volume.epoch);
        let command = match (volume.phase, self.random.random_range(0..200), dead) {
            (_, 0..40, Some(dead)) => Command::RecordFenced {
                incarnation: dead.id,
                drives: map
                    .drives
                    .keys()
                    .copied()
                    .filter(|_| self.random.random_bool(0.8))
                    .collect(),
            },
            (Phase::Recovering { .. }, ..) | (_, 40..70, _) => {
                return self.checkpoint(&map, volume, &bands).await;
            }
            (_, 70..72, _) => return self.restart(node).await,
            (_, 72..80, _) => return self.rebuild(volume, &bands).await,
            (_, 80..82, _) => Command::Handover {
                volume: id,
                epoch,
                last_stripe: StripeNumber(self.random.random_range(1..1000)),
                in_doubt: Vec::new(),
                to: node,
            },
            (_, 82..84, _) => Command::RequestMove {
                volume: id,
                to: Some(node),
            },
            (_, 84, _) => Command::ResizeVolume {
                volume: id,
                size_bytes: volume.size_bytes + (1 << 20),
            },
            // Just beyond the largest volume of this geometry.
            (_, 88, _) => Command::ResizeVolume {
                volume: id,
                size_bytes: (u64::from(volume.geometry.k) << 44) + (1 << 20),
            },
            (_, 85..88, _) => Command::ReturnBands {
                volume: id,
                epoch,
                bands: bands.last().map(|band| band.id).into_iter().collect(),
            },
            (_, 89..101, _) => self.heal(&map, volume, node).await?,
            (_, 101..104, _) => self.change(&map, volume)?,
            (_, 104, _) => Command::SetConstant {
                constant: Constant::PresentingNodesMax,
                value: 0,
            },
            (_, 105..107, _) if map.names_presenting_nodes() => Command::SetPresentation {
                volume: id,
                presentation: Presentation::Nodes([node].into()),
            },
            (_, 107..109, _) => Command::Present { volume: id, node },
            (_, 109, _) if map.supports(Feature::Outages) => {
                let parity = self.random.random_range(1..=2);
                let (member, index) = (map.nodes[&node].member(), map.version.0);
                Command::Batch(vec![
                    PlacementCommand::SetMinParity { pool, parity }.into(),
                    PlacementCommand::RecordWitnessed { member, index }.into(),
                ])
            }
            (_, 109..112, _) => {
                let rules = [
                    (DomainLevel::Drive, 1),
                    (DomainLevel::Node, 1),
                    (DomainLevel::Node, 2),
                ];
                let (domain, shards_per_domain) = rules.choose(&mut self.random).copied().unzip();
                PlacementCommand::SetRule {
                    pool,
                    domain,
                    shards_per_domain,
                }
                .into()
            }
            (_, 112..118, _) => self.change_space(&map, pool).await?,
            (_, 118..126, _) => self.change_tiers(&map, volume, node).await?,
            (_, 126..132, _) => self.change_protection(&map, volume),
            _ => self.grant(&map, volume, BandPurpose::User),
        };
        self.propose(command).await.map(drop)
    }

    /// Draws a command of level 7: a quota, or the renewal of a scan set.
    async fn change_space(&mut self, map: &ClusterMap, pool: PoolId) -> anyhow::Result<Command> {
        let drive = map
            .scan_sets_due
            .first()
            .or(map.drives.keys().take(2).choose(&mut self.random));
        let drive = *drive.context("no drive")?;
        let prepared = self
            .propose(
                ScanSetCommand::Prepare {
                    drive,
                    spare_mib: 128,
                }
                .into(),
            )
            .await?;
        Ok(match prepared {
            Reply::ScanSet(set) if self.random.random_bool(0.8) => ScanSetCommand::Confirm {
                drive,
                number: set.number,
            }
            .into(),
            _ => SpaceCommand::SetQuota {
                pool,
                bytes: self.random.random_range(0..4) << 28,
            }
            .into(),
        })
    }

    /// Draws a command of level 7: a deallocation, a fast pool and a band there, or a move.
    async fn change_tiers(
        &mut self,
        map: &ClusterMap,
        volume: &Volume,
        node: NodeId,
    ) -> anyhow::Result<Command> {
        let pool_of = |class: DriveClass| {
            map.pool_named(&class.to_string())
                .map(|pool| pool.id)
                .context("no pool")
        };
        let tlc = pool_of(DriveClass::Tlc)?;
        let qlc = pool_of(DriveClass::Qlc)?;
        let by = map.nodes[&node].incarnation.context("no incarnation")?;
        let drive = *map
            .drives
            .keys()
            .take(2)
            .choose(&mut self.random)
            .context("no drive")?;
        Ok(match self.random.random_range(0..8) {
            0 => {
                let fast_pool = self.random.random_bool(0.7).then_some(FastPool {
                    pool: tlc,
                    may_be_weaker: false,
                });
                TierCommand::SetFastPool { pool: qlc, fast_pool }.into()
            }
            1 if volume.size_bytes >= 8 << 30 => {
                let pool = if volume.pool == tlc { qlc } else { tlc };
                TierCommand::MoveVolume {
                    volume: volume.id,
                    pool,
                    geometry: None,
                }
                .into()
            }
            2..5 if volume.tiers.fast.is_some() => {
                let fast = Volume {
                    pool: tlc,
                    geometry: map.pools[&tlc].geometry,
                    ..volume.clone()
                };
                let mut grant = self.grant(map, &fast, BandPurpose::Internal);
                if let Command::GrantBands { tier, .. } = &mut grant {
                    *tier = Tier::Fast;
                }
                grant
            }
            _ => {
                let begun = self
                    .propose(Command::Drive(DriveCommand::BeginDeallocation {
                        drive,
                        by,
                        max_mib: 64,
                    }))
                    .await?;
                let chunks = match begun {
                    Reply::Deallocation(batch) => {
                        batch.chunks.into_iter().map(|(listed, _)| listed).collect()
                    }
                    _ => Vec::new(),
                };
                Command::Drive(DriveCommand::FinishDeallocation { by, chunks })
            }
        })
    }

    /// Draws a command of level 8: an option, a decision about a gap, or a change of a code with or without consent.
    fn change_protection(&mut self, map: &ClusterMap, volume: &Volume) -> Command {
        let chosen = StoredOptions {
            no_flatten: Some(self.random.random()),
            guarantee: map.supports(Feature::Guarantees).then(|| self.random.random()),
            room: map.supports(Feature::Outages).then(|| "rack1".to_owned()),
            share: false,
        };
        let geometry = Geometry {
            k: self.random.random_range(1..=4),
            m: self.random.random_range(1..=2),
        };
        let pool = volume.pool;
        let volume = volume.id;
        match self.random.random_range(0..6) {
            0 => ServiceCommand::SetExtraOptions { volume, chosen }.into(),
            1 => GapCommand::Flatten(volume).into(),
            2 | 3 => Command::SetPoolGeometry { pool, geometry },
            4 => Command::SetPoolGeometry { pool, geometry }.with_consent(map),
            _ => Command::SetGeometry { volume, geometry }.with_consent(map),
        }
    }

    /// Adds commands of level 4. The simulated nodes never confirm, so the cluster stays open.
    async fn begin_security(&mut self) -> anyhow::Result<()> {
        let map = self.client.map().await?;
        self.client
            .enable_security("admin", Key::generate().public())
            .await?;
        for &node in map.nodes.keys().skip(1) {
            let key = Key::generate().public();
            self.propose(Command::Security(SecurityCommand::Enroll { node, key }))
                .await?;
        }
        for command in crate::access::commands(&map)? {
            self.propose(command).await?.accepted()?;
        }
        Ok(())
    }

    /// Draws a command of level 3.
    fn change(&mut self, map: &ClusterMap, volume: &Volume) -> anyhow::Result<Command> {
        let drive = map.drives.values().choose(&mut self.random).context("no drive")?;
        let (end_mib, drive) = (drive.end_mib + 3, drive.id);
        let number = self.random.random_range(1..1000);
        Ok(match self.random.random_range(0..5) {
            0 => Command::RenameVolume {
                volume: volume.id,
                name: format!("renamed_{number}"),
            },
            1 => Command::Drive(DriveCommand::Grow { drive, end_mib }),
            2 => Command::Drive(DriveCommand::RecordWriteMark { drive, mark: number }),
            3 => Command::Drive(DriveCommand::SetOutdated { drive, at: number }),
            _ => Command::Recovery(RecoveryCommand::CheckMarks([(drive, Default::default())].into())),
        })
    }

    /// Draws a command of level 2. Most marks are taken back soon, so that the pools keep granting.
    async fn heal(&mut self, map: &ClusterMap, volume: &Volume, node: NodeId) -> anyhow::Result<Command> {
        let marked = map.drives.values().find(|drive| drive.is_leaving());
        let drive = marked
            .or(map.drives.values().choose(&mut self.random))
            .context("no drive")?
            .id;
        let (drives, on, by) = (BTreeSet::from([drive]), marked.is_none(), Origin::Operator);
        let (id, scrub) = (volume.id, volume.scrub);
        Ok(match self.random.random_range(0..12) {
            0..3 => Command::Heal(HealCommand::SetOut { drives, out: on, by }),
            3..6 => Command::Heal(HealCommand::SetDraining {
                drives,
                draining: on,
                by,
            }),
            6 => Command::Heal(HealCommand::RecordDriveErrors {
                drive,
                total: self.random.random_range(0..60),
            }),
            7 => Command::SetPin {
                volume: id,
                node: Some(node),
            },
            8 => {
                let k = self.random.random_range(1..=5);
                Command::SetGeometry {
                    volume: id,
                    geometry: Geometry { k, ..volume.geometry },
                }
            }
            9 => Command::RecordScrub {
                volume: id,
                epoch: volume.epoch,
                pass: scrub.passes,
                progress: Default::default(),
                finished: true,
            },
            _ => {
                let incarnation = volume
                    .phase
                    .owner()
                    .map(|owner| owner.incarnation)
                    .or(map.nodes[&node].incarnation)
                    .context("no incarnation")?;
                let chunks = self.client.quarantined(incarnation).await?;
                Command::Heal(HealCommand::ReleaseQuarantine { incarnation, chunks })
            }
        })
    }

    fn grant(&mut self, map: &ClusterMap, volume: &Volume, purpose: BandPurpose) -> Command {
        let classes = &map.pools[&volume.pool].classes;
        let drives = || map.drives.values().filter(|drive| classes.contains(&drive.class));
        let drive_mib = drives().map(|drive| drive.capacity_mib()).min().unwrap_or(0);
        let sizes = [
            ChunkSize::Mib1,
            ChunkSize::Mib1,
            ChunkSize::Mib8,
            ChunkSize::Mib64,
        ];
        let sizes = sizes
            .into_iter()
            .filter(|size| u64::from(size.mib()) * 10 < drive_mib);
        let (chunk_size, count) = match purpose {
            BandPurpose::User | BandPurpose::Overdue => {
                (sizes.choose(&mut self.random), self.random.random_range(1..=2))
            }
            BandPurpose::Internal | BandPurpose::Relocation => (None, 1),
        };
        let width = usize::from(volume.geometry.n());
        let proposal = |_| BandProposal {
            geometry: volume.geometry,
            drives: drives()
                .map(|drive| drive.id)
                .choose_multiple(&mut self.random, width),
        };
        Command::GrantBands {
            volume: volume.id,
            epoch: volume.epoch,
            proposals: (0..count).map(proposal).collect(),
            request: self.random.random(),
            purpose,
            chunk_size: chunk_size.unwrap_or(ChunkSize::Mib1),
            tier: Tier::Capacity,
        }
    }

    /// Publishes a root in a new band and frees a few others. That finishes a takeover too.
    async fn checkpoint(&mut self, map: &ClusterMap, volume: &Volume, bands: &[Band]) -> anyhow::Result<()> {
        let grant = self.grant(map, volume, BandPurpose::Internal);
        let Reply::Bands(granted) = self.propose(grant).await? else {
            return Ok(());
        };
        let freed: Vec<&Band> = bands.choose_multiple(&mut self.random, 2).collect();
        let chunks = freed.iter().flat_map(|band| band.columns.iter().copied());
        let stripe = StripeNumber(self.random.random_range(1..1000));
        let live_bytes: u64 = self.random.random_range(0..8) << 26;
        let update = RootUpdate {
            volume: volume.id,
            epoch: volume.epoch,
            expected_version: self.root_versions.get(&volume.id).copied().unwrap_or(0),
            root: RootPointer {
                band: granted[0].id,
                row: 0,
                start: 0,
                w: 1,
                d: 1,
                stripe,
            },
            freed: freed.iter().map(|band| band.id).collect(),
            in_doubt: chunks.filter(|_| self.random.random_bool(0.05)).collect(),
            // Earlier levels ignore both.
            usage: Some(SpaceUsage {
                stored_bytes: live_bytes / 2,
                live_bytes,
                open_bytes: 0,
                is_final: live_bytes > 0,
                shared_bytes: 0,
            }),
            coverage: Coverage {
                earlier_epochs: false,
                bands: bands.iter().take(4).map(|band| (band.id, band.version)).collect(),
            },
        };
        let command = match volume.phase {
            Phase::Recovering { recover, .. } => Command::FinishTakeover {
                update,
                recovered: recover,
                ended_at: stripe,
            },
            _ => Command::PublishRoot { update },
        };
        if let Reply::Root { version } = self.propose(command).await? {
            self.root_versions.insert(volume.id, version);
        }
        Ok(())
    }

    /// Replaces the first column of a band, or gives the attempt up.
    async fn rebuild(&mut self, volume: &Volume, bands: &[Band]) -> anyhow::Result<()> {
        let Some(band) = bands.choose(&mut self.random) else {
            return Ok(());
        };
        let (volume, epoch, drained) = (volume.id, volume.epoch, self.random.random());
        let request = ReplacementRequest {
            volume,
            epoch,
            request: self.random.random(),
            band: band.id,
            column: 0,
            version: band.version,
        };
        let replacement = match self.client.grant_replacement(request).await {
            Ok(replacement) => replacement,
            Err(ClientError::Refused(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let command = match self.random.random_bool(0.7) {
            true => Command::InstallReplacement {
                volume,
                epoch,
                replacement,
                drained,
            },
            false => Command::ReturnReplacement {
                volume,
                epoch,
                replacement,
                drained,
            },
        };
        self.propose(command).await.map(drop)
    }
}
