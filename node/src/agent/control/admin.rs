//! The admin gRPC service, for operations on this one server. It passes requests to the
//! [`ControlPlane`](super::ControlPlane) and returns the replies. It makes no decisions.

use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status};
use weft_proto::grpc::admin::admin_server::Admin;
use weft_proto::grpc::admin::{
    AddDriveReply, AddDriveRequest, AttachGuestReply, AttachGuestRequest, DetachGuestReply,
    DetachGuestRequest, EraseDriveReply, EraseDriveRequest, InitReply, InitRequest, InspectReply,
    InspectRequest, JoinReply, JoinRequest, RecoverReply, RecoverRequest,
};

use super::inspector::Inspector;

/// An admin request and the channel for its reply.
pub(crate) enum AdminRequest {
    Init(InitRequest, ReplySender<InitReply>),
    Join(JoinRequest, ReplySender<JoinReply>),
    AddDrive(AddDriveRequest, ReplySender<AddDriveReply>),
    EraseDrive(EraseDriveRequest, ReplySender<EraseDriveReply>),
    AttachGuest(AttachGuestRequest, ReplySender<AttachGuestReply>),
    DetachGuest(DetachGuestRequest, ReplySender<DetachGuestReply>),
    Recover(RecoverRequest, ReplySender<RecoverReply>),
}

/// The channel for the reply to an [`AdminRequest`].
pub(crate) type ReplySender<T> = oneshot::Sender<Result<T, AdminError>>;

/// Why an admin request failed, by gRPC status code.
#[derive(Debug)]
pub(crate) enum AdminError {
    /// The request cannot be fulfilled. The message names the object, the value and the remedy.
    Precondition(String),
    /// The metadata service did not reply.
    Unavailable(String),
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Precondition(message) => Self::failed_precondition(message),
            AdminError::Unavailable(message) => Self::unavailable(message),
        }
    }
}

/// Queues admin requests for the control plane, which handles them one at a time. `Inspect` bypasses the queue.
#[derive(Clone)]
pub(crate) struct AdminService {
    requests: mpsc::Sender<AdminRequest>,
    inspector: Inspector,
}

impl AdminService {
    /// Returns the service and the receiving end of its request queue.
    pub(crate) fn new(inspector: Inspector) -> (Self, mpsc::Receiver<AdminRequest>) {
        let (requests, receiver) = mpsc::channel(16);
        (Self { requests, inspector }, receiver)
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
        self.submit(|reply| AdminRequest::AddDrive(request.into_inner(), reply))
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
        self.submit(|reply| AdminRequest::AttachGuest(request.into_inner(), reply))
            .await
    }

    async fn detach_guest(
        &self,
        request: Request<DetachGuestRequest>,
    ) -> Result<Response<DetachGuestReply>, Status> {
        self.submit(|reply| AdminRequest::DetachGuest(request.into_inner(), reply))
            .await
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverReply>, Status> {
        self.submit(|reply| AdminRequest::Recover(request.into_inner(), reply))
            .await
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        let tree = self.inspector.inspect().await;
        let tree = tree.map_err(|ended| Status::unavailable(ended.to_string()))?;
        Ok(Response::new(InspectReply {
            json: tree.to_string(),
        }))
    }
}
