//! What a connection has proved of its host, so that the connection can be ended when a secret is withdrawn.

use std::cell::RefCell;
use std::rc::Rc;

use weft_auth::ChapSecret;

use crate::accept::{Authorizer, ConnectNames};
use crate::authenticate::Requirement;
use crate::namespace::Association;
use crate::registry::Registry;

pub(crate) struct Proof {
    /// Knows the key of the connection's TLS handshake.
    pub(crate) authorizer: Option<Rc<dyn Authorizer>>,
    pub(crate) secret: Rc<RefCell<Option<ChapSecret>>>,
}

impl Proof {
    /// Whether the host could connect again with what it has proved.
    pub(crate) fn holds(&self, registry: &Registry, association: &Association) -> bool {
        let names = ConnectNames {
            subnqn: association.subsystem.clone(),
            hostnqn: association.hostnqn.clone(),
            lacks_key: false,
            hostid: association.hostid,
        };
        let has_secret = match registry.requirement(&names.subnqn, &names.hostnqn) {
            Requirement::None => true,
            Requirement::Unavailable => false,
            Requirement::Chap { keys, .. } => self
                .secret
                .borrow()
                .as_ref()
                .is_some_and(|proved| keys.iter().any(|keys| keys.host.is_same(proved))),
        };
        has_secret
            && self
                .authorizer
                .as_ref()
                .is_none_or(|authorizer| authorizer.has_valid_key(&names))
    }
}
