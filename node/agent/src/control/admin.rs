//! The admin gRPC service, for operations on this one server. It passes requests to the
//! [`ControlPlane`](super::ControlPlane) and returns the replies. It keeps volume operators to their pools.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status};
use weft_message::Message;
use weft_metadata::access::Origin;
use weft_metadata::status::status_with;
use weft_proto::grpc::admin::admin_server::Admin;
use weft_proto::grpc::admin::{
    AddDriveReply, AddDriveRequest, AttachGuestReply, AttachGuestRequest, DetachGuestReply,
    DetachGuestRequest, EraseDriveReply, EraseDriveRequest, ExamineReply, ExamineRequest, InitReply,
    InitRequest, InspectReply, InspectRequest, JoinReply, JoinRequest, RecoverReply, RecoverRequest,
    TestReceiverReply, TestReceiverRequest,
};
use weft_security::Peer;
use weft_state::security::Role;

use super::examiner::Examiner;
use super::inspector::Inspector;

/// An admin request and the channel for its reply.
pub(crate) enum AdminRequest {
    Init(InitRequest, ReplySender<InitReply>),
    Join(JoinRequest, ReplySender<JoinReply>),
    /// With the name of the caller's credential.
    AddDrive(AddDriveRequest, Option<String>, ReplySender<AddDriveReply>),
    EraseDrive(EraseDriveRequest, ReplySender<EraseDriveReply>),
    AttachGuest(AttachGuestRequest, ReplySender<AttachGuestReply>),
    DetachGuest(DetachGuestRequest, ReplySender<DetachGuestReply>),
    Recover(RecoverRequest, ReplySender<RecoverReply>),
}

/// For how long a request for the log waits for the agent's state.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The channel for the reply to an [`AdminRequest`].
pub(crate) type ReplySender<T> = oneshot::Sender<Result<T, AdminError>>;

/// Why an admin request failed, by gRPC status code.
#[derive(Debug)]
pub(crate) enum AdminError {
    /// The request cannot be fulfilled. The message names the object, the value and the remedy.
    Precondition(Message),
    /// The metadata service did not reply.
    Unavailable(Message),
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Precondition(message) => status_with(tonic::Code::FailedPrecondition, &message),
            AdminError::Unavailable(message) => status_with(tonic::Code::Unavailable, &message),
        }
    }
}

/// Queues admin requests for the control plane, which handles them one at a time. `Inspect` and `Examine` bypass the queue.
#[derive(Clone)]
pub(crate) struct AdminService {
    requests: mpsc::Sender<AdminRequest>,
    inspector: Inspector,
    examiner: Arc<Examiner>,
}

impl AdminService {
    /// Returns the service and the receiving end of its request queue.
    pub(super) fn new(inspector: Inspector, examiner: Arc<Examiner>) -> (Self, mpsc::Receiver<AdminRequest>) {
        let (requests, receiver) = mpsc::channel(16);
        (
            Self {
                requests,
                inspector,
                examiner,
            },
            receiver,
        )
    }

    /// Checks that a volume operator names a volume of its pools.
    async fn check_pool(&self, origin: Origin, volume: &str) -> Result<(), Status> {
        let Some(Role::VolumeOperator(pools)) = origin.access.role() else {
            return Ok(());
        };
        // This agent's map may lag behind the volume's creation.
        for _ in 0..20 {
            let map = self.inspector.served_map().await;
            if map
                .volume_named(volume)
                .is_some_and(|found| pools.contains(&found.pool))
            {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        origin.require(|_| false, "use a volume outside its pools")
    }

    async fn submit<T>(
        &self,
        request: impl FnOnce(ReplySender<T>) -> AdminRequest,
    ) -> Result<Response<T>, Status> {
        let (sender, receiver) = oneshot::channel();
        let shutting_down = || Status::unavailable("the agent is shutting down");
        self.requests
            .send(request(sender))
            .await
            .map_err(|_| shutting_down())?;
        Ok(Response::new(receiver.await.map_err(|_| shutting_down())??))
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitReply>, Status> {
        self.submit(|reply| AdminRequest::Init(request.into_inner(), reply))
            .await
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        self.submit(|reply| AdminRequest::Join(request.into_inner(), reply))
            .await
    }

    async fn add_drive(&self, request: Request<AddDriveRequest>) -> Result<Response<AddDriveReply>, Status> {
        let actor = Origin::of(&request).access.credential_name().map(str::to_owned);
        self.submit(|reply| AdminRequest::AddDrive(request.into_inner(), actor, reply))
            .await
    }

    async fn erase_drive(
        &self,
        request: Request<EraseDriveRequest>,
    ) -> Result<Response<EraseDriveReply>, Status> {
        self.submit(|reply| AdminRequest::EraseDrive(request.into_inner(), reply))
            .await
    }

    async fn attach_guest(
        &self,
        request: Request<AttachGuestRequest>,
    ) -> Result<Response<AttachGuestReply>, Status> {
        self.check_pool(Origin::of(&request), &request.get_ref().volume)
            .await?;
        self.submit(|reply| AdminRequest::AttachGuest(request.into_inner(), reply))
            .await
    }

    async fn detach_guest(
        &self,
        request: Request<DetachGuestRequest>,
    ) -> Result<Response<DetachGuestReply>, Status> {
        self.check_pool(Origin::of(&request), &request.get_ref().volume)
            .await?;
        self.submit(|reply| AdminRequest::DetachGuest(request.into_inner(), reply))
            .await
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverReply>, Status> {
        self.submit(|reply| AdminRequest::Recover(request.into_inner(), reply))
            .await
    }

    async fn examine(&self, request: Request<ExamineRequest>) -> Result<Response<ExamineReply>, Status> {
        let json = self.examiner.examine(&request.get_ref().json).await?;
        Ok(Response::new(ExamineReply { json }))
    }

    async fn test_receiver(
        &self,
        request: Request<TestReceiverRequest>,
    ) -> Result<Response<TestReceiverReply>, Status> {
        let monitor = self.inspector.watch_monitor().borrow().clone();
        let monitor =
            monitor.ok_or_else(|| Status::unavailable("the agent's metadata service does not run"))?;
        let sent =
            super::notifier::test(&monitor, &request.get_ref().name, &self.inspector.node_name()).await;
        Ok(Response::new(TestReceiverReply { failure: sent.err() }))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        let is_administrator = |peer: &Peer| peer.role() == Some(&Role::Administrator);
        if let Ok(host) = request.get_ref().host.parse() {
            Origin::of(&request).require(is_administrator, "read a host's connections")?;
            let connections = self.inspector.connections_of(host).await;
            let connections = connections.ok_or_else(|| Status::unavailable("the agent is starting"))?;
            return Ok(Response::new(InspectReply {
                json: serde_json::json!(connections).to_string(),
                log: Vec::new(),
            }));
        }
        if request.get_ref().log {
            Origin::of(&request).require(is_administrator, "read an agent's log")?;
            // The log is needed most when the data thread hangs.
            let tree =
                tokio::time::timeout(STATE_TIMEOUT, self.inspector.inspect(weft_client::WHOLE_STATE)).await;
            return Ok(Response::new(InspectReply {
                json: tree.ok().and_then(Result::ok).unwrap_or_default().to_string(),
                log: weft_common::recent_log::lines(),
            }));
        }
        let parts = request.get_ref().parts.clone();
        let tree = self
            .inspector
            .inspect(parts.unwrap_or(weft_client::WHOLE_STATE))
            .await;
        let mut tree = tree.map_err(|ended| Status::unavailable(ended.to_string()))?;
        tree["caller"] = serde_json::json!(request.remote_addr().map(|from| from.ip().to_canonical()));
        if let Some(Role::VolumeOperator(pools)) = Origin::of(&request).access.role() {
            self.inspector.restrict(&mut tree, pools).await;
        }
        Ok(Response::new(InspectReply {
            json: tree.to_string(),
            log: Vec::new(),
        }))
    }
}
