//! Refuses hosts' RDMA queues before they take the locked memory that the connections between nodes need.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use weft_proto::nvme::status::Status;
use weft_rdma::Verbs;
use weft_target::accept::{AssociationHandle, Authorizer, ConnectNames, Redirect};

/// Decides at the Connect, since in an open cluster nothing before it tells a node from a host.
pub(super) struct WithinLockedMemory {
    inner: Rc<dyn Authorizer>,
    has_room_for_host: bool,
}

impl WithinLockedMemory {
    pub(super) fn around(inner: Rc<dyn Authorizer>) -> Rc<dyn Authorizer> {
        Rc::new(Self {
            inner,
            has_room_for_host: Verbs::check_room_for_hosts().is_ok(),
        })
    }

    fn has_room_for(&self, names: &ConnectNames) -> bool {
        let own_subsystem = names.subnqn.as_str().strip_prefix("nqn.2026-11.io.weft:");
        let is_for_nodes = |name: &str| {
            let parts = Vec::from_iter(name.split(':'));
            matches!(parts[..], [_, "drive", ..] | [_, _, _, .., "owner"])
        };
        self.has_room_for_host || own_subsystem.is_some_and(is_for_nodes)
    }
}

impl Authorizer for WithinLockedMemory {
    fn authorize(self: Rc<Self>, names: ConnectNames) -> LocalBoxFuture<'static, Result<(), Status>> {
        if !self.has_room_for(&names) {
            return Box::pin(std::future::ready(Err(Status::CONNECT_CONTROLLER_BUSY)));
        }
        Rc::clone(&self.inner).authorize(names)
    }

    fn may_redirect(&self) -> bool {
        self.inner.may_redirect()
    }

    fn redirect(&self, names: &ConnectNames) -> Option<Redirect> {
        self.has_room_for(names).then(|| self.inner.redirect(names))?
    }

    fn has_valid_key(&self, names: &ConnectNames) -> bool {
        self.inner.has_valid_key(names)
    }

    fn connected(&self, association: AssociationHandle) {
        self.inner.connected(association);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use weft_client::view;
    use weft_proto::id::{ClusterId, HostId};

    use super::*;

    struct Anybody;

    impl Authorizer for Anybody {
        fn authorize(self: Rc<Self>, _: ConnectNames) -> LocalBoxFuture<'static, Result<(), Status>> {
            Box::pin(std::future::ready(Ok(())))
        }
    }

    #[test]
    fn without_room_only_the_subsystems_for_nodes_take_queues() {
        let cluster = ClusterId([1; 16]);
        let volume = view::volume_subnqn(cluster, "owner");
        let drive = format!("nqn.2026-11.io.weft:{cluster}:drive:1.1")
            .parse()
            .unwrap();
        let connect = |subnqn| {
            let full = Rc::new(WithinLockedMemory {
                inner: Rc::new(Anybody),
                has_room_for_host: false,
            });
            let hostnqn = view::node_host_nqn(cluster, "a");
            full.authorize(ConnectNames {
                lacks_key: false,
                subnqn,
                hostnqn,
                hostid: HostId([2; 16]),
            })
            .now_or_never()
            .unwrap()
        };
        assert_eq!(connect(drive), Ok(()));
        assert_eq!(connect(view::owner_subnqn(&volume)), Ok(()));
        assert_eq!(connect(volume), Err(Status::CONNECT_CONTROLLER_BUSY));
    }
}
