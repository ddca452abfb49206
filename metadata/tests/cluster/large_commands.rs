//! The leader refuses a command that it could not send to the other members. In its log, it would block all later ones.

use tonic::Code;
use tonic::transport::Channel;
use weft_proto::grpc::metadata::ProposeRequest;
use weft_proto::grpc::metadata::metadata_client::MetadataClient as GrpcClient;

use super::*;

const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn an_oversized_proposal_is_refused_and_later_commands_are_committed() {
    let cluster = Cluster::start(3, 3, Timing::default());
    let leader = cluster.members[cluster.leader()].address;
    // The size is checked before the bytes are decoded. `MetadataClient` would repeat the request until its deadline.
    let propose = |bytes| {
        cluster.runtime.block_on(async {
            let endpoint = Channel::from_shared(format!("http://{leader}")).unwrap();
            let mut client = GrpcClient::new(endpoint.connect().await.unwrap());
            let proposal = vec![0; bytes];
            let reply =
                tokio::time::timeout(REPLY_TIMEOUT, client.propose(ProposeRequest { proposal })).await;
            reply.unwrap().unwrap_err()
        })
    };

    let refusal = propose((16 << 20) + 1);
    assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
    weft_message::assert_says!(
        refusal.message(),
        "^a command of 16777217 bytes; at most 16777216 go to all members$"
    );
    // More than a gRPC message may have.
    let refusal = propose((64 << 20) + 1);
    assert_eq!(refusal.code(), Code::OutOfRange, "{refusal}");

    let pool = cluster.pool();
    cluster.wait("all members to apply the next command", |cluster| {
        let mut members = cluster.members.iter();
        members.all(|member| member.state().map.pools.contains_key(&pool))
    });
}
