//! The host's side of in-band authentication (DH-HMAC-CHAP).

use std::cell::Cell;
use std::io::ErrorKind;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_auth::command::{AUTHREQ_ASCR, AUTHREQ_ATR, AuthCommand, MESSAGE_BYTES_MAX};
use weft_auth::exchange::{Responder, Transaction};
use weft_auth::message::{Failure, Message};
use weft_auth::{Group, Keys, worker};
use weft_buffer::Bytes;

use super::Controller;
use super::establish::{establish, step};
use crate::connection::Connection;
use crate::options::{ConnectError, ConnectOptions};
use crate::qpair::{CloseReason, Payload};

/// What each key exchange adds to the connect timeout. A guess: the four powers of ffdhe8192 on a slow, busy target.
const KEY_EXCHANGE_TIME: Duration = Duration::from_secs(5);

/// Connects with each set of secrets in turn, until the controller accepts one.
pub(super) async fn connect(options: ConnectOptions) -> Result<Controller, ConnectError> {
    let mut sets = match &options.keyring {
        Some(keyring) => keyring.keys().ok_or(ConnectError::SecretsUnavailable)?,
        None => Vec::new(),
    }
    .into_iter();
    loop {
        let credentials = Credentials {
            keys: sets.next(),
            extra_time: Cell::default(),
        };
        match attempt(options.clone(), &credentials).await {
            Err(ConnectError::HostRejected(_) | ConnectError::ControllerRejected(_)) if sets.len() > 0 => {}
            result => return result,
        }
    }
}

async fn attempt(options: ConnectOptions, credentials: &Credentials) -> Result<Controller, ConnectError> {
    let (address, mut timeout) = (options.address, options.connect_timeout);
    let mut establishing = pin!(establish(options, credentials));
    while !timeout.is_zero() {
        if let Ok(result) = timeout_at(Instant::now() + timeout, &mut establishing).await {
            return result;
        }
        timeout = credentials.extra_time.take();
    }
    Err(ConnectError::Timeout { address })
}

/// The secrets of one attempt to connect.
pub(super) struct Credentials {
    keys: Option<Keys>,
    /// Added to the connect timeout when that runs out.
    extra_time: Cell<Duration>,
}

impl Credentials {
    /// Gives this attempt more time to connect.
    pub(super) fn extend_timeout(&self, time: Duration) {
        self.extra_time.set(self.extra_time.get() + time);
    }

    /// Authenticates queue `qid` if the `result` of its Connect asks for that.
    pub(super) async fn authenticate(
        &self,
        connection: &Connection,
        options: &ConnectOptions,
        qid: u16,
        result: u64,
    ) -> Result<(), ConnectError> {
        match (&self.keys, result & (AUTHREQ_ATR | AUTHREQ_ASCR)) {
            // An impostor would simply not ask. Recent Linux targets authenticate only the admin queue.
            (Some(keys), 0) if qid == 0 && keys.controller.is_some() => Err(ConnectError::NotMutual),
            (_, 0) => Ok(()),
            (Some(keys), AUTHREQ_ATR) => {
                let transaction = Transaction {
                    t_id: rand::random(),
                    hostnqn: options.host.hostnqn.clone(),
                    subnqn: options.subnqn.clone(),
                };
                let channel = Channel {
                    connection,
                    t_id: transaction.t_id,
                };
                let result = self.exchange(&channel, transaction, keys.clone()).await;
                if let Err(ConnectError::ControllerRejected(failure)) = result {
                    // The connection is closed whether or not this arrives.
                    let _ = channel.send(Message::Failure2(failure)).await;
                }
                result
            }
            (Some(_), _) => Err(ConnectError::HostRejected(Failure::CONCATENATION_MISMATCH)),
            (None, _) => Err(ConnectError::AuthenticationRequired),
        }
    }

    async fn exchange(
        &self,
        channel: &Channel<'_>,
        transaction: Transaction,
        keys: Keys,
    ) -> Result<(), ConnectError> {
        const UNEXPECTED: ConnectError = ConnectError::ControllerRejected(Failure::INCORRECT_MESSAGE);
        let is_mutual = keys.controller.is_some();
        channel.send(Message::Negotiate(Responder::offer())).await?;
        let Message::Challenge(challenge) = channel.receive().await? else {
            return Err(UNEXPECTED);
        };
        let group = Group::from_id(challenge.dhgid).unwrap_or(Group::Null);
        if group != Group::Null {
            self.extend_timeout(KEY_EXCHANGE_TIME);
        }
        let responded = worker::run(group, move || Responder::new(&transaction, &challenge, &keys)).await;
        let (responder, reply) = responded.map_err(ConnectError::ControllerRejected)?;
        channel.send(Message::Reply(reply)).await?;
        let success = match channel.receive().await {
            Ok(Message::Success1(success)) => success,
            Ok(_) => return Err(UNEXPECTED),
            // Linux closes the connection of a rejected host, at times before its Failure1 has left.
            Err(ConnectError::Closed(
                CloseReason::PeerClosed | CloseReason::Socket(ErrorKind::ConnectionReset),
            )) => {
                return Err(ConnectError::HostRejected(Failure::FAILED));
            }
            Err(error) => return Err(error),
        };
        responder
            .verify(&success)
            .map_err(ConnectError::ControllerRejected)?;
        if is_mutual {
            channel.send(Message::Success2).await?;
        }
        Ok(())
    }
}

/// Carries the messages of one transaction.
struct Channel<'a> {
    connection: &'a Connection,
    t_id: u16,
}

impl Channel<'_> {
    async fn send(&self, message: Message) -> Result<(), ConnectError> {
        let bytes = Bytes::from(message.encode(self.t_id));
        let sqe = AuthCommand::Send {
            tl: bytes.len() as u32,
        }
        .to_sqe();
        let payload = Payload::Out([bytes].into());
        step(self.connection, "Authentication Send", sqe, payload)
            .await
            .map(drop)
    }

    async fn receive(&self) -> Result<Message, ConnectError> {
        let sqe = AuthCommand::Receive {
            al: MESSAGE_BYTES_MAX,
        }
        .to_sqe();
        let payload = Payload::In(MESSAGE_BYTES_MAX);
        let data = step(self.connection, "Authentication Receive", sqe, payload)
            .await?
            .data;
        match Message::parse(&data).map_err(ConnectError::ControllerRejected)? {
            Message::Failure1(failure) => Err(ConnectError::HostRejected(failure)),
            message if Message::transaction(&data) == self.t_id => Ok(message),
            _ => Err(ConnectError::ControllerRejected(Failure::INCORRECT_PAYLOAD)),
        }
    }
}
