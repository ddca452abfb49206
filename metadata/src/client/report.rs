//! Sends an agent's report to the leader.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Code;
use weft_proto::grpc::metadata as grpc;
use weft_state::report::{AgentReport, REPORT_INTERVAL};

use super::{ClientError, MetadataClient, reason};
use crate::envelope::{self, Kind};

/// By then the next report is due.
const REPORT_DEADLINE: Duration = REPORT_INTERVAL;

impl MetadataClient {
    /// Sends a report to the leader, outside the log. Returns within a second and does not search for a leader, since
    /// the next report replaces this one. Works at every level; a leader of a release without reports ignores it.
    pub fn report(&self, report: AgentReport) -> BoxFuture<'_, Result<(), ClientError>> {
        async move {
            let sent = self.send_report(envelope::seal(Kind::REPORT, &report));
            let outcome = tokio::time::timeout(REPORT_DEADLINE, sent).await;
            outcome
                .unwrap_or_else(|_| Err("no answer in time".to_owned()))
                .map_err(|last| ClientError::Unavailable { last })
        }
        .boxed()
    }

    /// Follows one redirect. A slow or refused report does not make the client forget its leader, on which sessions and
    /// proposals depend.
    async fn send_report(&self, report: Vec<u8>) -> Result<(), String> {
        let mut may_follow = true;
        loop {
            let (address, mut stub) = self.pick().ok_or("no member is known")?;
            let report = report.clone();
            let redirect = match stub.report(grpc::ReportRequest { report }).await {
                Ok(reply) => {
                    let reply = reply.into_inner();
                    if let Some(time) = reply.cluster_time {
                        weft_security::clock::follow(time);
                    }
                    reply.redirect
                }
                Err(status) if status.code() == Code::Unimplemented => None,
                Err(status) => {
                    if matches!(status.code(), Code::Unavailable | Code::Unauthenticated) {
                        self.failed(&address);
                    }
                    return Err(format!("{address} {}", reason(&status)));
                }
            };
            let Some(redirect) = redirect else {
                return Ok(());
            };
            if !(self.redirected(&address, redirect) && std::mem::take(&mut may_follow)) {
                return Err(format!("{address} does not lead"));
            }
        }
    }
}
