//! Starts the commands of a connection, and hands their completions to its queue pair.

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use weft_auth::command::AuthCommand;
use weft_block::batch::Batch;
use weft_buffer::Bytes;
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::nvme::gather;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;

use super::{Connection, Done, Held, Queue, Task, Transport};
use crate::accept::{AssociationHandle, ConnectNames};
use crate::connect::{self, Connected};
use crate::controller::{AdminOutcome, IoRequest};
use crate::io::{self as nvm, Finished};
use crate::metrics::{self, Op};
use crate::proof::Proof;
use crate::qpair::commands::Wire as _;
use crate::request::Completion;
use crate::silence::Heard;

impl<X: Transport> Connection<X> {
    pub(super) fn start(&mut self, mut request: IoRequest) {
        if self.transport.may_move() {
            let known = self.authorizer.as_ref().zip(ConnectNames::of(&request));
            self.moving = known.and_then(|(authorizer, names)| authorizer.redirect(&names));
            if self.moving.is_some() {
                return;
            }
            self.transport.stay();
        }
        if let Some(first) = request.fused_first.take_if(|_| !self.takes_pairs(&request.sqe)) {
            for half in [&*first, &request] {
                self.qpair
                    .handle_completion(half.complete(Status::INVALID_FIELD.dnr()));
            }
            return;
        }
        match &self.queue {
            _ if AuthCommand::is_auth(&request.sqe) => self.authentication.handle(request, self.is_deserted),
            None => {
                metrics::command_started();
                let registry = Rc::clone(&self.registry);
                let exchange = self.authentication.exchange();
                let (authorizer, is_deserted) = (self.authorizer.clone(), self.is_deserted);
                let connect = async move {
                    if let Some((authorizer, names)) = authorizer.zip(ConnectNames::of(&request)) {
                        let authorized = authorizer.authorize(names).await;
                        authorized.map_err(|status| request.complete(status))?;
                    }
                    connect::connect(registry, X::TYPE, request, is_deserted, exchange).await
                };
                let connected = async move { Done::Connect(Box::new(connect.await)) };
                self.running.push(Task::Other(Box::pin(connected)));
            }
            Some(Queue {
                controller, qid: 0, ..
            }) => {
                metrics::command_started();
                let outcome = controller.handle_admin(&request);
                match outcome {
                    AdminOutcome::Now(completion) => self.complete_admin(completion, request.arrived),
                    // It may wait for ever: not a command in flight for those who look at the gauge.
                    AdminOutcome::Parked => {
                        metrics::command_dropped();
                        self.qpair.handle_parked(request.cid());
                    }
                    AdminOutcome::Later(completion) => {
                        let arrived = request.arrived;
                        self.running.push(Task::Other(Box::pin(async move {
                            let completion = completion.await;
                            let success = completion.status.is_success();
                            metrics::command_completed(Op::Admin, success, 0, arrived.elapsed());
                            Done::Command(completion.into(), Held::Reply(0))
                        })));
                    }
                }
            }
            Some(Queue { controller, qid, .. }) if FabricsCommand::is_fabrics(&request.sqe) => {
                metrics::command_started();
                let status = match FabricsCommand::parse(&request.sqe) {
                    Ok(FabricsCommand::Disconnect) => {
                        controller.end_queue(*qid);
                        Status::SUCCESS
                    }
                    Ok(_) => Status::INVALID_QUEUE_TYPE.dnr(),
                    Err(status) => status,
                };
                self.complete_admin(request.complete(status), request.arrived);
            }
            Some(Queue { heard, .. }) if *heard != Heard::InTime => {
                commands_started(request.fused_first.is_some());
                self.finish_command(nvm::refuse_late(request));
            }
            Some(_) => {
                let received: usize = request.data.iter().map(Bytes::len).sum();
                // A Gather Read has data in both directions, and holds only the returned data.
                let held = if received == 0 || request.sqe.opcode == gather::OPCODE.0 {
                    Held::Reply(request.reply_bytes_max)
                } else {
                    Held::Data(received as u32)
                };
                let is_pair = request.fused_first.is_some();
                match nvm::start(request, Some(&mut self.tally)) {
                    nvm::Execution::Finished(completion) => self.complete_io(completion),
                    nvm::Execution::Running(command) => {
                        commands_started(is_pair);
                        match held {
                            Held::Data(bytes) => {
                                self.data_bytes += bytes as usize;
                                self.qpair.hold(bytes);
                            }
                            Held::Reply(bytes) => self.reply_bytes += bytes as usize,
                        }
                        self.running.push(Task::Command(command, held));
                    }
                }
            }
        }
    }

    /// Whether a command may be the second one of a fused pair: those are of I/O commands.
    fn takes_pairs(&self, sqe: &Sqe) -> bool {
        matches!(&self.queue, Some(Queue { qid: 1.., .. })) && !FabricsCommand::is_fabrics(sqe)
    }

    fn finish_command(&mut self, finished: Finished) {
        if let Some(first) = finished.first {
            self.complete_io(first);
        }
        self.complete_io(finished.completion);
    }

    #[inline]
    fn complete_io(&mut self, completion: Completion) {
        if !completion.status.is_success()
            && let Some(Queue {
                controller,
                qid: qid @ 1..,
                ..
            }) = &self.queue
        {
            controller.note_completion(*qid, &completion);
        }
        self.qpair.handle_completion(completion);
    }

    fn complete_admin(&mut self, completion: Completion, arrived: Instant) {
        let success = completion.status.is_success();
        metrics::command_completed(Op::Admin, success, 0, arrived.elapsed());
        self.qpair.handle_completion(completion);
    }

    pub(super) fn poll_running(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        let mut batch = None;
        while let Poll::Ready(Some(done)) = self.running.poll_next(cx) {
            batch.get_or_insert_with(|| Batch::begin(Instant::now()));
            progress = true;
            match done {
                Done::Command(finished, held) => {
                    match held {
                        Held::Data(bytes) => {
                            self.data_bytes -= bytes as usize;
                            self.qpair.release(bytes);
                        }
                        Held::Reply(bytes) => self.reply_bytes -= bytes as usize,
                    }
                    self.finish_command(finished);
                }
                Done::Connect(result) => self.handle_connect(*result),
            }
        }
        if let Some(Queue {
            controller, qid: 0, ..
        }) = &self.queue
        {
            while let Some(completion) = controller.poll_event() {
                progress = true;
                self.qpair.send_completion(completion);
            }
        }
        let controller = self.queue.as_ref().map(|queue| &queue.controller);
        progress
            | self
                .authentication
                .poll(cx, &self.registry, controller, &mut self.qpair)
    }

    fn handle_connect(&mut self, result: Result<Connected, Completion>) {
        match result {
            Ok(Connected {
                controller,
                connect,
                completion,
            }) => {
                metrics::command_completed(Op::Admin, true, 0, Duration::ZERO);
                self.ticket = self
                    .ticket
                    .take()
                    .and_then(|ticket| ticket.connected(&controller, connect.qid));
                if let Some(authorizer) = &self.authorizer {
                    authorizer.connected(AssociationHandle(Rc::downgrade(&controller)));
                }
                let proof = Proof {
                    authorizer: self.authorizer.clone(),
                    secret: self.authentication.proved(),
                };
                controller.add_proof(connect.qid, proof);
                if connect.qid == 0 {
                    controller
                        .capsule_bytes_preferred
                        .set(self.qpair.wire.capsule_bytes_preferred());
                }
                self.queue = Some(Queue {
                    read_empty: controller.read_empty(),
                    controller,
                    qid: connect.qid,
                    heard: Heard::InTime,
                });
                self.qpair.handle_connected(connect);
                self.qpair.handle_completion(completion);
            }
            Err(completion) => {
                metrics::command_completed(Op::Admin, false, 0, Duration::ZERO);
                self.qpair.handle_completion(completion);
            }
        }
    }
}

/// Counts a request as in flight.
fn commands_started(is_pair: bool) {
    metrics::command_started();
    if is_pair {
        metrics::command_started();
    }
}
