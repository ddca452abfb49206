//! The filters of this program (`docs/design/filters.md`).

mod device;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::OnceLock;

use weft_block::Device;
use weft_filter::{Factory, Filter, Setup, Stack};
use weft_proto::filter::{self, FilterId, FilterSpec, NODE_FILTERS_MAX};
use weft_proto::grpc::admin::FilterValue;
use weft_proto::nqn::escape;
use weft_state::ClusterMap;
use weft_state::map::Volume;

/// Most values that one filter reports, and most characters of each text that comes from a filter.
const VALUES_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 256;

/// Most failing filters in a report.
const FAILURES_MAX: usize = 256;

static FACTORIES: OnceLock<Vec<Factory>> = OnceLock::new();

/// Gives this process its filters. Only the first call counts.
///
/// # Errors
/// A name is invalid, a version is there twice, or they are too many.
pub fn install(factories: &[Factory]) -> Result<(), String> {
    let mut known = BTreeSet::new();
    for factory in factories {
        filter::check_name("this program's filter", factory.name)?;
        if !known.insert(id(factory)) {
            return Err(format!(
                "this program has version {} of filter {} twice",
                factory.version, factory.name
            ));
        }
    }
    if known.len() > NODE_FILTERS_MAX {
        return Err(format!("this program has more than {NODE_FILTERS_MAX} filters"));
    }
    FACTORIES.get_or_init(|| factories.to_vec());
    Ok(())
}

fn id(factory: &Factory) -> FilterId {
    FilterId {
        name: factory.name.to_owned(),
        version: factory.version,
    }
}

fn factories() -> &'static [Factory] {
    FACTORIES.get().map_or(&[], Vec::as_slice)
}

pub(crate) fn installed() -> BTreeSet<FilterId> {
    factories().iter().map(id).collect()
}

/// Creates one filter of the volume with this name.
pub(crate) fn create(volume: &str, spec: &FilterSpec) -> Result<Box<dyn Filter>, String> {
    let factory = factories().iter().find(|factory| spec.is_served_by(&id(factory)));
    let factory = factory.ok_or_else(|| format!("the agent's program lacks filter {}", spec.title()))?;
    (factory.create)(&Setup::new(volume, &spec.parameters))
        .map_err(|error| format!("filter {}: {}", spec.name, printable(&error)))
}

/// Tries the filters of the volumes in `map` that this program has. Returns the errors, by the filters' text form.
pub(crate) fn failing(map: &ClusterMap) -> BTreeMap<String, String> {
    let mut distinct = BTreeMap::new();
    for volume in map.existing_volumes() {
        for spec in &volume.services.filters {
            if factories().iter().any(|factory| spec.is_served_by(&id(factory))) {
                distinct.insert(spec.to_string(), (&volume.name, spec));
            }
        }
    }
    let failures = distinct
        .into_iter()
        .filter_map(|(text, (volume, spec))| Some((text, create(volume, spec).err()?)));
    failures.take(FAILURES_MAX).collect()
}

fn printable(text: &str) -> String {
    escape(&format!("{text:.TEXT_CHARS_MAX$}"))
}

/// Returns the device of an engine or of a snapshot as hosts see it.
pub(crate) fn above(filters: Option<&Rc<VolumeFilters>>, lower: Device, is_of_snapshot: bool) -> Device {
    match filters {
        Some(filters) => filters.above(lower, is_of_snapshot),
        None => lower,
    }
}

/// The filters of one volume. Until all of them could be created, the volume takes no command.
pub(crate) struct VolumeFilters {
    volume: String,
    specs: Vec<FilterSpec>,
    stack: OnceCell<Stack>,
    /// Why the last attempt has failed.
    error: RefCell<Option<String>>,
}

impl VolumeFilters {
    /// Returns `None` for a volume without filters.
    pub(crate) fn of(volume: &Volume) -> Option<Rc<Self>> {
        let specs = &volume.services.filters;
        (!specs.is_empty()).then(|| Self::new(&volume.name, specs))
    }

    fn new(volume: &str, specs: &[FilterSpec]) -> Rc<Self> {
        let filters = Rc::new(Self {
            volume: volume.to_owned(),
            specs: specs.to_vec(),
            stack: OnceCell::new(),
            error: RefCell::default(),
        });
        filters.retry();
        filters
    }

    /// Tries to create the filters, unless they exist. Returns why they do not.
    pub(crate) fn retry(&self) -> Option<String> {
        if self.stack.get().is_some() {
            return None;
        }
        let created = self.specs.iter().map(|spec| create(&self.volume, spec));
        match created.collect() {
            Ok(filters) => {
                self.stack.get_or_init(|| Stack::new(filters));
                None
            }
            Err(error) => {
                if self.error.replace(Some(error.clone())).as_ref() != Some(&error) {
                    tracing::error!(
                        volume = self.volume,
                        "the volume is not served without its filters: {error}"
                    );
                }
                Some(error)
            }
        }
    }

    /// Returns what the filters report.
    pub(crate) fn status(&self) -> Vec<FilterValue> {
        let filters = self.stack.get().map_or(&[][..], Stack::filters);
        let mut values = Vec::new();
        for (spec, filter) in self.specs.iter().zip(filters) {
            values.extend(
                filter
                    .status()
                    .iter()
                    .take(VALUES_MAX)
                    .map(|(name, value)| FilterValue {
                        filter: spec.name.clone(),
                        name: printable(name),
                        value: printable(value),
                    }),
            );
        }
        values
    }
}
