//! Many small changes, as fast as the control plane takes them: what fills its log, and its shelf of
//! epochs.

use annulus_membership::{Command, Request, RingCommand};
use annulus_proto::v1::{
    AutoRemoveRequest, ProposeRequest, admin_client::AdminClient, raft_client::RaftClient,
};
use annulus_ring::{Endpoint as Address, FeatureLevel, Member, RingName};
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, transport::Endpoint};

use crate::{cluster::SOON, wait::until};

/// Calls under way at once.
const AT_ONCE: usize = 64;
/// Until a member that is down is removed: no test lasts so long.
const HOURS: u64 = 1_000 * 3_600_000;

/// Changes a setting that comes to matter to nobody, so many times.
///
/// # Panics
/// If one is refused.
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
                    after_ms: Some(HOURS + number as u64),
                };
                // A stall or an election is no refusal, and the request ID makes a retry safe.
                until(SOON, "an entry to be committed", || async {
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
        .buffer_unordered(AT_ONCE)
        .try_for_each(|_| async { Ok(()) })
        .await;
    written.expect("the control plane takes changes");
}

/// Makes so many epochs: each time a member has another address, as if it had been started elsewhere.
/// A server passes such a request on to the leader, and so does this; no operator can ask for it, and
/// whatever operators ask for makes a few epochs a second at most.
///
/// Ends at the first that is not taken: on a busy machine another server may lead by then.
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
