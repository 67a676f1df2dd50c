//! Commits many small changes as fast as possible, to fill the Raft log and the snapshot store.

use annulus_membership::{Command, Request, RingCommand};
use annulus_proto::v1::{
    AutoRemoveRequest, ProposeRequest, admin_client::AdminClient, raft_client::RaftClient,
};
use annulus_ring::{Endpoint as Address, FeatureLevel, Member, RingName};
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, transport::Endpoint};

use crate::{cluster::STARTUP_TIMEOUT, wait::until};

/// The number of concurrent requests.
const CONCURRENCY: usize = 64;
/// An auto-remove delay, in milliseconds, that is far longer than any test.
const AUTO_REMOVE_MS: u64 = 1_000 * 3_600_000;

/// Appends `count` Raft log entries by repeatedly changing a setting that has no effect on the test.
///
/// # Panics
/// If a request is rejected.
pub async fn write(endpoint: &str, ring: &str, count: usize) {
    let address = Endpoint::from_shared(format!("http://{endpoint}")).expect("an address");
    let admin = AdminClient::new(address.connect_lazy());
    let written = stream::iter(0..count)
        .map(|number| {
            let admin = &admin;
            async move {
                let request = AutoRemoveRequest {
                    request_id: fastrand::u128(..).to_be_bytes().to_vec().into(),
                    ring: ring.to_owned(),
                    after_ms: Some(AUTO_REMOVE_MS + number as u64),
                    ..Default::default()
                };
                // Retry after a stall or an election. The request ID makes the retry safe.
                until(STARTUP_TIMEOUT, "an entry to be committed", || async {
                    match admin.clone().set_auto_remove(request.clone()).await {
                        Err(status)
                            if matches!(
                                status.code(),
                                Code::Unavailable | Code::DeadlineExceeded
                            ) =>
                        {
                            Err(status.to_string())
                        }
                        answer => Ok(answer),
                    }
                })
                .await
            }
        })
        .buffer_unordered(CONCURRENCY)
        .try_for_each(|_| async { Ok(()) })
        .await;
    written.expect("the control plane takes changes");
}

/// Publishes `count` epochs by repeatedly changing a member's address. This uses the internal RPC by
/// which followers forward proposals, because no admin request can set an address, and admin requests
/// yield only a few epochs per second.
///
/// Stops at the first failed proposal: on a busy machine the leader may have changed.
pub async fn publish(leader: (u64, &str), ring: &str, member: &Member, count: usize) {
    let (id, endpoint) = leader;
    let channel = Endpoint::from_shared(format!("http://{endpoint}")).expect("an address");
    let mut raft = RaftClient::new(channel.connect_lazy());
    let first = fastrand::u16(1_024..30_000);
    for port in (first..).take(count) {
        let elsewhere: Address = format!("127.0.0.9:{port}").parse().expect("an address");
        let command = RingCommand::SetEndpoint {
            node: member.node_id.clone(),
            incarnation: member.incarnation,
            endpoint: elsewhere,
        };
        let request = Request {
            request_id: None,
            command: Command::Ring {
                ring: RingName::new(ring).expect("a ring's name"),
                command,
            },
        };
        let request = serde_json::to_vec(&request).expect("a request has no maps");
        let mut call = tonic::Request::new(ProposeRequest {
            request: request.into(),
        });
        let to = id.to_string().parse().expect("digits");
        call.metadata_mut().insert("annulus-to", to);
        call.metadata_mut()
            .insert("annulus-max-level", FeatureLevel::NEWEST.0.into());
        if let Err(status) = raft.propose(call).await {
            println!("{endpoint} takes no more epochs: {status}");
            return;
        }
    }
}
