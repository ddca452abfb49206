//! Error messages for the metadata service's refusals, with names in place of IDs and with the way out.

use weft_health::missing_spare;
use weft_message::{Message, Reason, message};
use weft_proto::band::Geometry;
use weft_state::ClusterMap;
use weft_state::capacity::recommended_geometry;
use weft_state::command::Refusal;
use weft_state::map::{DomainLevel, Drive, Pool};
use weft_state::model::Operation;
use weft_state::rule::SERVERS_FOR_LIMIT;

use crate::{Error, format_bytes, format_count, format_names, view};

/// Whether [`to_error`] needs a map with all volumes.
pub(crate) fn names_volumes(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NodeInUse { .. } | Refusal::DriveInUse { .. } | Refusal::PoolInUse { .. }
    )
}

/// Converts a refusal into an error, taking names from `map`.
pub(crate) fn to_error(refusal: &Refusal, map: &ClusterMap) -> Error {
    let in_use = |noun: &str, name: &str| Reason::InUse {
        noun: noun.to_owned(),
        name: name.to_owned(),
    };
    match refusal {
        Refusal::NodeIsDown(node) => {
            let node = view::node_name(map, *node);
            Error::refused(format!("node {node} is down")).because(Reason::NodeDown { node })
        }
        Refusal::NodeInUse {
            node,
            drives,
            volumes,
        } => {
            let name = view::node_name(map, *node);
            let found = map.nodes.get(node);
            let is_up = found.is_some_and(view::node_is_up);
            let own = found.map_or_else(Vec::new, |node| map.drives_at(node));
            Error::refused(format!(
                "node {name} still has {} with data and owns {}",
                format_count(*drives, "drive"),
                format_count(*volumes, "volume")
            ))
            .because(in_use("node", &name))
            .with_hint(how_to_empty(map, "node", &name, &own, is_up))
        }
        Refusal::DriveInUse { drive, used_mib } => {
            let found = map.drives.get(drive);
            let name = found.map_or_else(|| drive.to_string(), |drive| drive.name.clone());
            let in_service = found.is_some_and(|drive| map.in_service(drive));
            let size = format_bytes(*used_mib << 20);
            Error::refused(format!("drive {name} holds {size} of volume data"))
                .because(in_use("drive", &name))
                .with_hint(how_to_empty(map, "drive", &name, found.as_slice(), in_service))
        }
        Refusal::PoolInUse { pool, .. } => pool_in_use(map, pool)
            .unwrap_or_else(|| Error::refused(refusal.clone()))
            .because(in_use("pool", pool)),
        Refusal::WouldNotFit {
            pool,
            needed_mib,
            available_mib,
        } => Error::refused(format!(
            "pool {pool} would need {} of drive space and have {}",
            format_bytes(*needed_mib << 20),
            format_bytes(*available_mib << 20)
        ))
        .because(Reason::NoRoom {
            pool: Some(pool.clone()),
        })
        .with_hint("add drives or delete data first"),
        Refusal::VolumeTooLarge {
            geometry,
            size_bytes,
            max_bytes,
        } => Error::refused(format!(
            "{} exceeds the maximum size of a {geometry} volume, {}",
            format_bytes(*size_bytes),
            format_bytes(*max_bytes)
        ))
        .because(Reason::TooLarge {
            size_bytes: *size_bytes,
            max_bytes: *max_bytes,
        }),
        Refusal::WouldShrink {
            size_bytes,
            current_bytes,
        } => Error::refused(format!(
            "volumes cannot shrink: the current size is {}, and the requested size is {}",
            format_bytes(*current_bytes),
            format_bytes(*size_bytes)
        ))
        .because(Reason::WouldShrink {
            size_bytes: *size_bytes,
            current_bytes: *current_bytes,
        }),
        refusal => Error::refused(refusal.clone()),
    }
}

/// Names the volumes that keep a pool from being deleted. Lists do not show the volumes in the trash.
fn pool_in_use(map: &ClusterMap, name: &str) -> Option<Error> {
    let pool = map.pool_named(name)?.id;
    let volumes = Vec::from_iter(
        map.volumes_for(Operation::Count)
            .filter(|volume| volume.pool == pool),
    );
    let names = Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str()));
    let first = volumes
        .iter()
        .min_by_key(|volume| volume.allows(Operation::Untrash))?;
    let hint = match map.clones_of(first.id, None).next() {
        _ if !first.allows(Operation::Untrash) => message!("delete them first"),
        Some(clone) => message!(
            "{} was deleted, and stays for its clone {1}; run `weft volume flatten {1}`, or delete that clone",
            first.name,
            clone.name
        ),
        None => message!("{0} is in the trash; run `weft trash purge {0}`", first.name),
    };
    let count = format_count(names.len(), "volume");
    Some(
        Error::refused(format!(
            "pool {name} still has {count} ({})",
            format_names(&names)
        ))
        .with_hint(hint),
    )
}

/// For refusals that name no node or drive, such as that of [`ClusterMap::require`]. Others get IDs in place of names.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        to_error(&refusal, &ClusterMap::default())
    }
}

/// The hint for a node or drive that cannot be removed yet.
fn how_to_empty(map: &ClusterMap, noun: &str, name: &str, drives: &[&Drive], works: bool) -> Message {
    let step = if !drives.is_empty() && drives.iter().all(|drive| drive.is_leaving()) {
        let wait = message!("wait until the data has moved; `weft rebuild watch` shows the progress");
        if works {
            wait
        } else {
            message!("{wait}, and `weft health` says if the data can come only from this {noun}")
        }
    } else if works {
        message!("run `weft {noun} drain {name} --wait` first")
    } else {
        message!(
            "if it will not return, run `weft {noun} out {name}` and wait for the rebuild with `weft rebuild watch`"
        )
    };
    match missing_spare(map, drives) {
        Some(spare) => message!("{spare}; then {step}"),
        None => step,
    }
}

/// Explains that a volume's `geometry` needs more failure domains than the `domains` that have drives, and
/// suggests an erasure code that fits.
pub(crate) fn too_few_domains(map: &ClusterMap, pool: &Pool, geometry: Geometry, domains: u32) -> Error {
    let error = domain_shortage(map, pool, geometry, domains);
    let mut hint = message!("add some");
    if let Some(suggestion) = fitting_geometry(map, pool, domains as usize) {
        hint += &message!(", or say `--ec {suggestion}`");
    }
    let fits_with = |shards_per_domain: &u8| {
        fits(
            map,
            &Pool {
                shards_per_domain: *shards_per_domain,
                ..pool.clone()
            },
            geometry,
        )
    };
    if let Some(shards) = (2..=geometry.m).find(fits_with) {
        hint += &message!(
            ", or run `weft pool set {} --shards-per-domain {shards}`",
            pool.name
        );
    }
    error.with_hint(hint)
}

fn fits(map: &ClusterMap, pool: &Pool, geometry: Geometry) -> bool {
    map.widest_new_volume(pool, geometry) >= geometry.n().into()
}

/// Returns the widest recommended erasure code of at most `columns` shards that a new volume can have.
fn fitting_geometry(map: &ClusterMap, pool: &Pool, columns: usize) -> Option<Geometry> {
    let recommended = (0..=columns).rev().filter_map(recommended_geometry);
    let own = map.is_stretched(pool).then_some(pool.geometry);
    own.into_iter()
        .chain(recommended)
        .find(|geometry| fits(map, pool, *geometry))
}

/// Explains that re-encoding to `geometry` needs more failure domains than the `domains` that are in service and stay.
pub(crate) fn too_few_domains_in_service(
    map: &ClusterMap,
    pool: &Pool,
    geometry: Geometry,
    domains: u32,
) -> Error {
    let shortage = domain_shortage(map, pool, geometry, domains);
    Error::refused(message!(
        "{} in service and not being drained",
        shortage.message()
    ))
    .with_hint("add some, bring back those that are down, or choose a narrower erasure code")
}

/// Explains why new volumes cannot have the default erasure code of `pool`, if that is so. Like the cluster, it counts
/// drives that are only down. The text is also a value in the JSON of `weft status`.
pub(crate) fn unusable_default(map: &ClusterMap, pool: &Pool) -> Option<Error> {
    let staying = map.widest_new_volume(pool, pool.geometry);
    if staying >= usize::from(pool.geometry.n()) {
        return None;
    }
    let error = domain_shortage(map, pool, pool.geometry, staying as u32);
    // A narrower code is no remedy for a failure, so drives count until they have been removed.
    let installed = map
        .rule(pool)
        .widest(pool.geometry.m, map.spread(pool, map.installed_drives(pool)));
    let suggestion = fitting_geometry(map, pool, staying).filter(|_| installed == staying);
    Some(match suggestion {
        Some(suggestion) => error.with_hint(message!(
            "add some, or run `weft pool set {} --ec {suggestion}`",
            pool.name
        )),
        None if map.is_stretched(pool) && installed > staying => {
            error.with_hint("mark the room in, or add drives to it")
        }
        None => error.with_hint("add some"),
    })
}

fn domain_shortage(map: &ClusterMap, pool: &Pool, geometry: Geometry, domains: u32) -> Error {
    let shards = pool.configured_limit(geometry.m).shards;
    let is_single = pool.domain != DomainLevel::Drive && map.servers_up_to_three(pool) == 1;
    // A single server takes the codes that three would, so it lacks either drives or other servers.
    let lacks_servers = is_single && usize::from(geometry.n().div_ceil(shards)) > SERVERS_FOR_LIMIT;
    let domains = if lacks_servers {
        domains.min(shards.into())
    } else {
        domains
    };
    let unit = match pool.domain {
        _ if is_single && !lacks_servers => "drives".to_owned(),
        DomainLevel::Drive => "drives".to_owned(),
        level if shards > 1 => format!("drives, counting at most {shards} in each {level}"),
        DomainLevel::Node => "servers with drives".to_owned(),
        DomainLevel::Rack => "racks with drives".to_owned(),
    };
    Error::refused(format!(
        "a {geometry} volume needs {} {unit}, and there are {domains}",
        geometry.n()
    ))
    .because(Reason::TooFewDomains {
        needed: geometry.n().into(),
        available: domains,
    })
}
