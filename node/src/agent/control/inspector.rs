//! What an agent says of itself, whatever else it is doing: an order may take as long as a drive that hangs, and that
//! is when somebody looks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::{Value, json};
use tokio::sync::watch;
use weft_metadata::service::MetadataService;
use weft_state::ClusterMap;

use crate::agent::IN_NO_CLUSTER;
use crate::agent::data::thread::{DataThread, Ended};
use crate::agent::data::{Plane, persisted_guests};

/// Looks at the agent's parts. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inspector {
    data: DataThread<Plane>,
    guest_record: PathBuf,
    standing: Arc<Mutex<Standing>>,
}

/// What the control side knows.
#[derive(Default)]
struct Standing {
    is_member: bool,
    /// As this node's part of the metadata service has applied it last.
    map: Option<watch::Receiver<Arc<ClusterMap>>>,
}

impl Inspector {
    pub(super) fn new(data: DataThread<Plane>, guest_record: PathBuf) -> Self {
        Self {
            data,
            guest_record,
            standing: Arc::default(),
        }
    }

    /// The agent has a place in a cluster.
    pub(super) fn becomes_member(&self) {
        self.standing().is_member = true;
    }

    /// This node takes part in the metadata service.
    pub(super) fn takes_part(&self, service: &MetadataService) {
        self.standing().map = Some(service.local_map());
    }

    fn standing(&self) -> std::sync::MutexGuard<'_, Standing> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The live state as a tree.
    ///
    /// # Errors
    /// The agent is ending.
    pub(crate) async fn inspect(&self) -> Result<Value, Ended> {
        if !self.standing().is_member {
            return Ok(json!({ "state": IN_NO_CLUSTER }));
        }
        let serving = self.data.call(async move |plane| {
            let member = plane.member.borrow().clone();
            member.map(|member| member.inspect())
        });
        let mut tree = serving.await?.unwrap_or_else(|| {
            // Guests are there again as soon as it serves, and count as there.
            let guests = persisted_guests::read(&self.guest_record).unwrap_or_default();
            let paths = guests.into_iter().map(|(volume, guest)| (volume, guest.path));
            json!({ "state": "starting", "guests": paths.collect::<BTreeMap<_, _>>() })
        });
        // For when there is no leader to ask.
        if let Some(map) = &self.standing().map {
            let map = map.borrow();
            let members = map.nodes.values().map(|node| (&node.name, &node.control_address));
            tree["members"] = json!(members.collect::<BTreeMap<_, _>>());
        }
        Ok(tree)
    }
}
