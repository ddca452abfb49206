//! The addresses that a client begins with: adding more, and getting past one that is silent.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use weft_proto::grpc::metadata as grpc;
use weft_state::Scope;

use super::{ClientError, MetadataClient, PAUSE, connect, query_request, reason, stub};
use crate::belonging::{self, For};
use crate::wire::{Query, QueryOption};

/// How long a client's first request waits before the other addresses are asked too. Guessed: several times a TLS handshake
/// and a reply on a local network.
const FIRST_REPLY_WAIT: Duration = Duration::from_millis(100);

impl MetadataClient {
    /// Learns those of `seeds` at which a node of this client's cluster replies. It needs no leader.
    ///
    /// # Errors
    /// [`ClientError::AnotherCluster`] if a node of another cluster replies at one of them; then none is learnt.
    /// [`ClientError::Unavailable`] if none replies before the deadline.
    pub fn add_seeds<'a>(&'a self, seeds: &'a [String]) -> BoxFuture<'a, Result<(), ClientError>> {
        async move {
            let until = Instant::now() + self.deadline;
            loop {
                let (mut found, mut last) = (Vec::new(), "no address was given".to_owned());
                let replies = join_all(seeds.iter().map(|seed| self.probe(seed))).await;
                for (seed, reply) in seeds.iter().zip(replies) {
                    match reply {
                        Ok(_) => found.push(seed),
                        Err(status) => {
                            last = format!("{seed} {}", reason(&status));
                            if status.code() == belonging::REFUSED {
                                return Err(ClientError::AnotherCluster { last });
                            }
                        }
                    }
                }
                if !found.is_empty() {
                    found.into_iter().for_each(|seed| self.add_address(seed));
                    return Ok(());
                }
                if Instant::now() >= until {
                    return Err(ClientError::Unavailable { last });
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
        .boxed()
    }

    /// Adds the address of a node of this cluster.
    pub(crate) fn add_address(&self, address: &str) {
        let mut peers = self.lock();
        if peers.addresses.iter().all(|known| known != address) {
            peers.addresses.push(address.to_owned());
        }
    }

    /// Completes if the client's first request has waited at `address` for a moment, and another address leads to a leader
    /// elsewhere. Later requests know the leader, or search for one after a timeout.
    pub(super) async fn another_replies_first(&self, address: &str) {
        let others = self.lock().untried_besides(address);
        if !others.is_empty() {
            tokio::time::sleep(FIRST_REPLY_WAIT).await;
        }
        let probes = others
            .iter()
            .map(|other| async move { (other, self.probe(other).await) });
        let mut probes = FuturesUnordered::from_iter(probes);
        while let Some((other, reply)) = probes.next().await {
            match reply.ok().and_then(|reply| reply.result) {
                Some(grpc::query_reply::Result::Reply(_)) => return self.leads(other),
                Some(grpc::query_reply::Result::Redirect(to)) if !to.leader_address.is_empty() => {
                    if to.leader_address == address {
                        break;
                    }
                    self.redirected(other, to);
                    return;
                }
                Some(grpc::query_reply::Result::Redirect(_)) | None => {}
            }
        }
        std::future::pending().await
    }

    /// Succeeds if a node of this cluster is at `address`. Every release replies to a query, if only with a redirect.
    async fn probe(&self, address: &str) -> Result<grpc::QueryReply, tonic::Status> {
        let channel = connect(address, &self.identity)
            .ok_or_else(|| tonic::Status::invalid_argument("not an address"))?;
        let mut stub = stub(InterceptedService::new(channel, For(self.lock().cluster)));
        let request = query_request(Query::Map, QueryOption::Scoped(&Scope::default()));
        match tokio::time::timeout(self.attempt, stub.query(request)).await {
            Ok(reply) => reply.map(tonic::Response::into_inner),
            Err(_) => Err(tonic::Status::deadline_exceeded("timed out")),
        }
    }
}
