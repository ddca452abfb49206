//! Sends an agent's reports to the leader.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Code;
use weft_proto::grpc::metadata as grpc;
use weft_state::report::{AgentReport, REPORT_INTERVAL, ReportUpdate};

use super::{ClientError, MetadataClient, reason};
use crate::envelope::{self, Kind};

/// By then the next report is due.
const REPORT_DEADLINE: Duration = REPORT_INTERVAL;

/// After a leader has refused an update as unknown, so many reports are sent in the form that every release takes.
const PLAIN_REPORTS: u32 = 60;

/// Sends the reports of one agent, each as the difference from the last one that the leader has taken.
#[derive(Debug)]
pub struct ReportSender {
    client: MetadataClient,
    /// The number of the last update that was sent.
    number: u64,
    /// The report with that number, if the leader has confirmed it.
    confirmed: Option<AgentReport>,
    plain_reports_left: u32,
}

/// Why a report has not arrived.
struct Failure {
    /// The status with which a member has refused the report.
    code: Option<Code>,
    reason: String,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { code: None, reason }
    }
}

impl ReportSender {
    /// Creates a sender whose first report will be complete.
    #[must_use]
    pub fn new(client: MetadataClient) -> Self {
        Self {
            client,
            number: 0,
            confirmed: None,
            plain_reports_left: 0,
        }
    }

    /// Sends a report to the leader, outside the log. Returns within a second and does not search for a leader, since
    /// the next report replaces this one. Works at every level; a leader of a release without reports ignores it.
    pub fn send<'a>(&'a mut self, report: &'a AgentReport) -> BoxFuture<'a, Result<(), ClientError>> {
        async move {
            let last = match tokio::time::timeout(REPORT_DEADLINE, self.send_in_some_form(report)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(failure)) => failure.reason,
                Err(_) => "no answer in time".to_owned(),
            };
            Err(ClientError::Unavailable { last })
        }
        .boxed()
    }

    /// Tries the shortest form first. A refused form is replaced at once, so a new leader is informed within one call.
    async fn send_in_some_form(&mut self, report: &AgentReport) -> Result<(), Failure> {
        while self.plain_reports_left == 0 {
            let base = self.confirmed.take();
            let numbered = base.as_ref().map(|base| (self.number, base));
            self.number += 1;
            let update = ReportUpdate::new(self.number, report, numbered);
            let sealed = envelope::seal(Kind::REPORT_UPDATE, &update);
            let Err(failure) = self.client.send_report(sealed).await else {
                self.confirmed = Some(update.apply(base));
                return Ok(());
            };
            match failure.code {
                // The leader lacks the base.
                Some(Code::NotFound) if base.is_some() => {}
                // The leader's release has no updates.
                Some(Code::InvalidArgument) => self.plain_reports_left = PLAIN_REPORTS,
                _ => return Err(failure),
            }
        }
        self.plain_reports_left -= 1;
        self.client
            .send_report(envelope::seal(Kind::REPORT, report))
            .await
    }
}

impl MetadataClient {
    /// Follows one redirect. A slow or refused report does not make the client forget its leader, on which sessions and
    /// proposals depend.
    async fn send_report(&self, report: Vec<u8>) -> Result<(), Failure> {
        let mut may_follow = true;
        loop {
            let (address, mut stub) = self.pick().ok_or_else(|| "no member is known".to_owned())?;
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
                    return Err(Failure {
                        code: Some(status.code()),
                        reason: format!("{address} {}", reason(&status)),
                    });
                }
            };
            let Some(redirect) = redirect else {
                return Ok(());
            };
            if !(self.redirected(&address, redirect) && std::mem::take(&mut may_follow)) {
                return Err(format!("{address} does not lead").into());
            }
        }
    }
}
