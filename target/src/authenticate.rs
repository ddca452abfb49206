//! In-band authentication of hosts (DH-HMAC-CHAP).
//!
//! A Connect that needs authentication is completed early, with AUTHREQ, and its task goes on to run the exchange. Only
//! after a success does that task create the controller or the queue, and it holds back the completion of the exchange's
//! last command until then. So an unauthenticated peer has no controller, takes no controller or queue ID, and ends no
//! association.
//!
//! A connected queue may authenticate again at any time, while its commands continue. A failed re-authentication is
//! reported, but the queue stays authenticated, because Linux takes new secrets one at a time, and tries each mixture of old
//! and new.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
use weft_auth::command::{AUTHREQ_ATR, AuthCommand, MESSAGE_BYTES_MAX};
use weft_auth::exchange::{Challenger, Choice, Transaction};
use weft_auth::message::{Failure, Message};
use weft_auth::{ChapSecret, Group, Keys, worker};
use weft_buffer::Bytes;
use weft_proto::fabrics::command::Connect;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;

use crate::controller::{Controller, IoRequest};
use crate::io::gather;
use crate::qpair::commands::{Commands, Wire};
use crate::registry::Registry;
use crate::request::Completion;

/// Least time for the exchange of a host that has to use a group above ffdhe2048: the default of the specification. Other
/// hosts get [`Limits::handshake_timeout`](crate::Limits). Measured: an emulated Linux host takes 20 s for ffdhe6144.
const LARGE_GROUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The source of the hosts' secrets. See [`Registry::set_authenticator`].
pub trait Authenticator {
    /// Returns what a host has to prove to a subsystem now.
    fn requirement(&self, subnqn: &Nqn, hostnqn: &Nqn) -> Requirement;

    /// Returns whether the discovery log tells a host to connect with TLS. Enforcing that is up to the listener's
    /// [`Acceptor`](crate::accept::Acceptor).
    fn requires_tls(&self, _hostnqn: &Nqn) -> bool {
        false
    }

    /// Logs and counts a refusal. A peer can cause refusals at any rate.
    fn denied(&self, subnqn: &Nqn, hostnqn: &Nqn, peer: SocketAddr, reason: Denied);
}

/// What a host has to prove.
#[derive(Clone, Debug)]
pub enum Requirement {
    /// The host need not authenticate.
    None,
    /// The host has secrets, but they are not available now. It is refused with a status that lets it retry.
    Unavailable,
    /// The host must prove that it has one of these host secrets.
    Chap {
        /// The valid secrets, newest first.
        keys: Vec<Keys>,
        /// The weakest Diffie-Hellman group that the host may use.
        group_min: Group,
    },
}

/// Why a host was not authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The subsystem does not list the host.
    #[error("it is not an allowed host")]
    NotAllowed,
    /// See [`Requirement::Unavailable`].
    #[error("its secrets are not available on this node")]
    Unavailable,
    /// The host closed the connection or timed out, as a host without a secret does.
    #[error("it did not complete authentication")]
    Abandoned,
    /// The controller has refused the host.
    #[error("{0}")]
    Failed(Failure),
    /// The host has refused the controller.
    #[error("it rejected the controller: {0}")]
    Rejected(Failure),
}

/// What an exchange asks of its queue pair.
enum Output {
    Challenged(Connect),
    /// Extends the deadline of the connection's handshake.
    Extend(Duration),
    Complete(Completion),
    Close,
}

/// Passes commands from a connection to its exchange, and completions back.
struct Mailbox {
    peer: SocketAddr,
    commands: RefCell<VecDeque<(AuthCommand, IoRequest)>>,
    outputs: RefCell<VecDeque<Output>>,
    is_closed: Cell<bool>,
    /// The secret of the last exchange that has succeeded.
    proved: Rc<RefCell<Option<ChapSecret>>>,
    /// The host NQN as the Connect has it. The exchange covers that name, and not the public one.
    sent_name: RefCell<Option<Nqn>>,
    changed: Notify,
}

impl Mailbox {
    fn put(&self, output: Output) {
        self.outputs.borrow_mut().push_back(output);
    }

    async fn wait<T>(&self, condition: impl Fn() -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = condition() {
                return value;
            }
            changed.await;
        }
    }
}

/// A connection's side of authentication.
pub(crate) struct Authentication {
    mailbox: Rc<Mailbox>,
    /// A re-authentication in progress.
    repeating: Option<LocalBoxFuture<'static, ()>>,
}

impl Authentication {
    pub(crate) fn new(peer: SocketAddr) -> Self {
        let mailbox = Rc::new(Mailbox {
            peer,
            commands: RefCell::default(),
            outputs: RefCell::default(),
            is_closed: Cell::new(false),
            proved: Rc::default(),
            sent_name: RefCell::default(),
            changed: Notify::new(),
        });
        let repeating = None;
        Self { mailbox, repeating }
    }

    /// Returns the secret that the connection has proved last, which follows each re-authentication.
    pub(crate) fn proved(&self) -> Rc<RefCell<Option<ChapSecret>>> {
        Rc::clone(&self.mailbox.proved)
    }

    /// Returns the exchange's side of the mailbox, for the task of a Connect or of a re-authentication.
    pub(crate) fn exchange(&self) -> Exchange {
        Exchange {
            mailbox: Rc::clone(&self.mailbox),
            held: None,
            t_id: 0,
            progress: Progress::NotBegun,
        }
    }

    /// Queues an Authentication Send or Receive. `is_abandoned` says that the host has closed the connection.
    pub(crate) fn handle(&self, request: IoRequest, is_abandoned: bool) {
        let sent: usize = request.data.iter().map(Bytes::len).sum();
        let command = AuthCommand::parse(&request.sqe).and_then(|command| match command {
            AuthCommand::Send { tl } if tl as usize != sent => Err(Status::INVALID_SGL_LENGTH.dnr()),
            AuthCommand::Send { tl } if tl > MESSAGE_BYTES_MAX => Err(Status::INVALID_FIELD.dnr()),
            AuthCommand::Receive { al } if al > request.reply_bytes_max => {
                Err(Status::INVALID_SGL_LENGTH.dnr())
            }
            command => Ok(command),
        });
        match command {
            Ok(command) => self.mailbox.commands.borrow_mut().push_back((command, request)),
            Err(status) => self.mailbox.put(Output::Complete(request.complete(status))),
        }
        self.mailbox
            .is_closed
            .set(self.mailbox.is_closed.get() || is_abandoned);
        self.mailbox.changed.notify_waiters();
    }

    /// Polls any re-authentication, and applies the exchanges' outputs to the queue pair. Returns whether there were any.
    #[inline]
    pub(crate) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        registry: &Rc<Registry>,
        controller: Option<&Rc<Controller>>,
        qpair: &mut Commands<T, impl Wire>,
    ) -> bool {
        let is_idle = self.repeating.is_none()
            && self.mailbox.commands.borrow().is_empty()
            && self.mailbox.outputs.borrow().is_empty();
        if is_idle {
            return false;
        }
        if let Some(controller) = controller {
            self.poll_repeating(cx, registry, controller);
        }
        let outputs = self.mailbox.outputs.take();
        let progress = !outputs.is_empty();
        for output in outputs {
            match output {
                Output::Challenged(connect) => qpair.handle_challenged(connect),
                Output::Extend(time) => qpair.extend_deadline(time),
                Output::Complete(completion) => qpair.handle_completion(completion),
                Output::Close => qpair.handle_close(),
            }
        }
        progress
    }

    fn poll_repeating(&mut self, cx: &mut Context<'_>, registry: &Rc<Registry>, controller: &Controller) {
        while self.repeating.is_some() || !self.mailbox.commands.borrow().is_empty() {
            let exchange = self.exchange();
            let repeating = self.repeating.get_or_insert_with(|| {
                let association = controller.association();
                let (subnqn, hostnqn) = (association.subsystem.clone(), association.hostnqn.clone());
                exchange
                    .repeat(Rc::clone(registry), subnqn, hostnqn)
                    .boxed_local()
            });
            if repeating.poll_unpin(cx).is_pending() {
                return;
            }
            self.repeating = None;
        }
    }

    /// Ends the exchange of a Connect, because the connection has ended.
    pub(crate) fn close(&self) {
        self.mailbox.is_closed.set(true);
        self.mailbox.changed.notify_waiters();
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Progress {
    NotBegun,
    Begun,
    Succeeded,
}

/// The controller's side of one exchange.
pub(crate) struct Exchange {
    mailbox: Rc<Mailbox>,
    /// The completion of the latest command. It is held back until the exchange waits for the next command.
    held: Option<Completion>,
    t_id: u16,
    progress: Progress,
}

impl Exchange {
    pub(crate) fn set_sent_name(&self, hostnqn: Nqn) {
        self.mailbox.sent_name.replace(Some(hostnqn));
    }

    /// Returns whether a host has to authenticate.
    pub(crate) fn is_required(
        &self,
        registry: &Registry,
        subnqn: &Nqn,
        hostnqn: &Nqn,
    ) -> Result<bool, Status> {
        match registry.requirement(subnqn, hostnqn) {
            Requirement::None => Ok(false),
            Requirement::Chap { .. } => Ok(true),
            Requirement::Unavailable => {
                self.report(registry, subnqn, hostnqn, Denied::Unavailable);
                Err(Status::CONNECT_CONTROLLER_BUSY)
            }
        }
    }

    pub(crate) fn report(&self, registry: &Registry, subnqn: &Nqn, hostnqn: &Nqn, reason: Denied) {
        if let Some(authenticator) = registry.authenticator() {
            authenticator.denied(subnqn, hostnqn, self.mailbox.peer, reason);
        }
    }

    /// Completes the Connect `request` with `cntlid` and AUTHREQ.
    pub(crate) fn challenge(&mut self, request: &IoRequest, connect: Connect, cntlid: u16) {
        self.progress = Progress::Begun;
        self.mailbox.put(Output::Challenged(connect));
        let result = AUTHREQ_ATR | u64::from(cntlid);
        self.held = Some(request.complete(Status::SUCCESS).with_result(result));
    }

    /// Runs the exchange, up to the completion of its last command.
    ///
    /// # Errors
    /// The host is not authenticated. The refusal has been reported to the authenticator.
    pub(crate) async fn run(
        &mut self,
        registry: &Registry,
        subnqn: &Nqn,
        hostnqn: &Nqn,
    ) -> Result<(), Status> {
        let (mailbox, mut shutdown) = (Rc::clone(&self.mailbox), registry.shutdown_receiver());
        let mut timeout = registry.admission.limits().handshake_timeout;
        if let Requirement::Chap { group_min, .. } = registry.requirement(subnqn, hostnqn)
            && group_min > Group::Ffdhe2048
        {
            timeout = timeout.max(LARGE_GROUP_TIMEOUT);
            mailbox.put(Output::Extend(timeout));
        }
        let mut denied = None;
        let steps = async {
            denied = self.steps(registry, subnqn, hostnqn).await.err();
            match denied {
                None => self.progress = Progress::Succeeded,
                Some(Denied::Failed(failure)) => _ = self.send(&Message::Failure1(failure)).await,
                Some(_) => {}
            }
        };
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|&shutdown| shutdown) => return Err(Status::CONNECT_CONTROLLER_BUSY),
            _ = tokio::time::timeout(timeout, steps) => {}
            () = mailbox.wait(|| mailbox.is_closed.get().then_some(())) => {}
        }
        if self.progress == Progress::Succeeded {
            return Ok(());
        }
        self.report(registry, subnqn, hostnqn, denied.unwrap_or(Denied::Abandoned));
        Err(Status::AUTHENTICATION_REQUIRED)
    }

    /// Whether the host has closed the connection since its Connect.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.mailbox.is_closed.get()
    }

    /// Takes the result of the Connect, and returns the completion to send. If the Connect was completed early, that is the
    /// completion of the exchange's last command, and a failure ends the connection.
    pub(crate) fn conclude(self, connect: Completion) -> Completion {
        if self.progress == Progress::NotBegun {
            return connect;
        }
        if !connect.status.is_success() {
            self.mailbox.put(Output::Close);
        }
        match self.held {
            Some(last) if self.progress == Progress::Succeeded => Completion {
                status: connect.status,
                ..last
            },
            Some(last) => last,
            None => connect,
        }
    }

    /// Authenticates a connected queue again.
    async fn repeat(mut self, registry: Rc<Registry>, subnqn: Nqn, hostnqn: Nqn) {
        let is_required = !matches!(registry.requirement(&subnqn, &hostnqn), Requirement::None);
        let first = self.mailbox.commands.borrow().len();
        if is_required {
            let _ = self.run(&registry, &subnqn, &hostnqn).await;
        }
        // Each call must consume at least one command, also during a shutdown.
        if self.held.is_none() && self.mailbox.commands.borrow().len() == first {
            let unused = self.mailbox.commands.borrow_mut().pop_front();
            self.held = unused.map(|(_, request)| request.complete(Status::INVALID_OPCODE.dnr()));
        }
        self.release();
    }

    async fn steps(&mut self, registry: &Registry, subnqn: &Nqn, hostnqn: &Nqn) -> Result<(), Denied> {
        const UNEXPECTED: Denied = Denied::Failed(Failure::INCORRECT_MESSAGE);
        // The secrets are looked up at each step, so that a secret stops working as soon as it is withdrawn.
        let secrets = || match registry.requirement(subnqn, hostnqn) {
            Requirement::Chap { keys, group_min } if !keys.is_empty() => Ok((keys, group_min)),
            _ => Err(Denied::Unavailable),
        };
        let Message::Negotiate(offer) = self.receive(true).await? else {
            return Err(UNEXPECTED);
        };
        let (keys, group_min) = secrets()?;
        let choice = Choice::new(&offer, &keys[0].host, group_min).map_err(Denied::Failed)?;
        let transaction = Transaction {
            t_id: self.t_id,
            hostnqn: self
                .mailbox
                .sent_name
                .borrow()
                .as_ref()
                .unwrap_or(hostnqn)
                .clone(),
            subnqn: subnqn.clone(),
        };
        let (challenger, challenge) =
            worker::run(choice.group, move || Challenger::new(transaction, choice)).await;
        self.send(&Message::Challenge(challenge)).await?;
        let Message::Reply(reply) = self.receive(false).await? else {
            return Err(UNEXPECTED);
        };
        let (keys, _) = secrets()?;
        let verified = worker::run(choice.group, move || challenger.identify(&reply, &keys)).await;
        let (success, secret) = verified.map_err(Denied::Failed)?;
        let is_mutual = success.response.is_some();
        self.send(&Message::Success1(success)).await?;
        if is_mutual && self.receive(false).await? != Message::Success2 {
            return Err(UNEXPECTED);
        }
        self.mailbox.proved.replace(Some(secret));
        Ok(())
    }

    fn release(&mut self) {
        if let Some(completion) = self.held.take() {
            self.mailbox.put(Output::Complete(completion));
        }
    }

    /// Completes the previous command, and waits for the next command.
    async fn next(&mut self) -> (AuthCommand, IoRequest) {
        self.release();
        self.mailbox
            .wait(|| self.mailbox.commands.borrow_mut().pop_front())
            .await
    }

    /// Waits for the host's next message. The first message sets the transaction ID.
    async fn receive(&mut self, is_first: bool) -> Result<Message, Denied> {
        match self.next().await {
            (AuthCommand::Send { .. }, request) => self.accept(&request, is_first),
            receive => {
                // Keep the Authentication Receive, so that it fetches the failure message.
                self.mailbox.commands.borrow_mut().push_front(receive);
                Err(Denied::Failed(Failure::INCORRECT_MESSAGE))
            }
        }
    }

    fn accept(&mut self, request: &IoRequest, is_first: bool) -> Result<Message, Denied> {
        self.held = Some(request.complete(Status::SUCCESS));
        let bytes = gather(&request.data);
        if is_first {
            self.t_id = Message::transaction(&bytes);
        }
        match Message::parse(&bytes).map_err(Denied::Failed)? {
            Message::Failure2(failure) => Err(Denied::Rejected(failure)),
            _ if Message::transaction(&bytes) != self.t_id => Err(Denied::Failed(Failure::INCORRECT_PAYLOAD)),
            message => Ok(message),
        }
    }

    /// Waits for the host's next Authentication Receive, and puts `message` into its completion.
    async fn send(&mut self, message: &Message) -> Result<(), Denied> {
        let (command, request) = self.next().await;
        let AuthCommand::Receive { al } = command else {
            self.accept(&request, false)?;
            return Err(Denied::Failed(Failure::INCORRECT_MESSAGE));
        };
        let mut bytes = message.encode(self.t_id);
        if bytes.len() > al as usize {
            self.held = Some(request.complete(Status::INVALID_FIELD.dnr()));
            return Err(Denied::Failed(Failure::INCORRECT_PAYLOAD));
        }
        bytes.resize(al as usize, 0);
        self.held = Some(request.complete(Status::SUCCESS).with_data([Bytes::from(bytes)]));
        Ok(())
    }
}
