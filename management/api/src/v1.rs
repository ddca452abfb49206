//! The operations of version 1, one module for each noun. Their paths, names and fields are a released interface.

mod adapters;
mod backup_schedules;
mod backups;
mod cluster;
mod drives;
mod hosts;
mod images;
mod nodes;
mod notifications;
mod pools;
mod replications;
mod secrets;
mod security;
mod shares;
mod snapshots;
mod tasks;
mod volumes;

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::{Client, ErrorKind};

use crate::Failure;
use crate::operation::{Call, Operation};

pub(crate) fn operations() -> Vec<Operation> {
    let nouns = [
        cluster::operations,
        nodes::operations,
        drives::operations,
        pools::operations,
        volumes::operations,
        shares::operations,
        images::operations,
        snapshots::operations,
        hosts::operations,
        adapters::operations,
        secrets::operations,
        security::operations,
        backups::operations,
        backup_schedules::operations,
        replications::operations,
        notifications::operations,
        tasks::operations,
    ];
    nouns
        .into_iter()
        .flat_map(|operations: fn() -> Vec<Operation>| operations())
        .collect()
}

/// Overrides a safety check.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Force {
    /// Do it in spite of the check that the operation's summary names.
    #[serde(default)]
    force: bool,
}

/// The consent to a change that makes volumes less safe.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Consent {
    /// Go on even if a volume then survives fewer failures. Otherwise the refusal names the volumes.
    #[serde(default)]
    allow_less_protection: bool,
}

impl Consent {
    fn client(&self, call: &Call) -> Client {
        call.client().allowing_less_protection(self.allow_less_protection)
    }
}

/// Converts the error of a call to an address that the request has given. If nothing replies there, the fault lies with
/// the request and not with the cluster.
fn of_given_address(error: weft_client::Error) -> Failure {
    match error.kind() {
        ErrorKind::Unreachable => Failure::of(StatusCode::CONFLICT, error),
        _ => error.into(),
    }
}
