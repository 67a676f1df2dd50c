//! Following a refusal that names the address of a moved slot's destination.

use std::{future::ready, num::NonZeroU32, time::Duration};

use annulus_client::{
    AttemptError, CallError, CallKind, Choice, Client, Error, Reach, Router, RouterConfig, Target,
    testing::TestRing,
};
use annulus_ring::{Epoch, NodeId};
use tokio::time::Instant;

use crate::router::cut_off;

const KEY: &[u8] = b"key";
const DEADLINE: Duration = Duration::from_secs(20);
const ADDRESS: &str = "new.invalid:9";
const WRITE: CallKind = CallKind {
    reach: Reach::Owner,
    repeatable: false,
};

fn moved(epoch: u64, node: &str, address: &str) -> AttemptError {
    AttemptError::moved(Epoch(epoch), node, address)
}

fn router(client: &Client) -> Router {
    let config = RouterConfig {
        max_tries: NonZeroU32::new(4).unwrap(),
        choice: Choice::Primary,
        ..RouterConfig::default()
    };
    Router::new(client.clone(), config)
}

fn describe(target: &Target) -> String {
    let (node, endpoint) = (&target.node_id, &target.endpoint);
    format!("{node} {endpoint} {}", target.stamp.hops)
}

/// Describes an attempt to the key's replica number `at`.
fn replica(client: &Client, at: usize, hops: u8) -> String {
    let route = client.lookup(KEY).unwrap();
    let member = route.members().nth(at).unwrap();
    format!("{} {} {hops}", member.node_id, member.endpoint)
}

fn replica_name(client: &Client, at: usize) -> String {
    let route = client.lookup(KEY).unwrap();
    let member = route.members().nth(at).unwrap();
    member.node_id.to_string()
}

fn forwarded() -> String {
    format!("new {ADDRESS} 2")
}

/// Fails with each error in turn and then succeeds. Returns the attempts and the result.
async fn trace(
    client: &Client,
    kind: CallKind,
    errors: impl IntoIterator<Item = AttemptError>,
) -> (Vec<String>, Result<(), Error>) {
    let (mut errors, mut sent) = (errors.into_iter(), Vec::new());
    let result = router(client)
        .call_forwarding(kind, KEY, DEADLINE, |target| {
            sent.push(describe(&target));
            ready(errors.next().map_or(Ok(()), Err))
        })
        .await;
    (sent, result)
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_client_reaches_a_new_node_by_name_without_waiting() {
    let (client, start) = (cut_off(), Instant::now());
    for epoch in [9, 0] {
        let (sent, result) = trace(&client, WRITE, [moved(epoch, "new", ADDRESS)]).await;
        result.unwrap();
        assert_eq!(sent, [replica(&client, 0, 1), forwarded()]);
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(client.status().refresh_count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_second_hint_is_not_followed() {
    let client = cut_off();
    let errors = [moved(9, "new", ADDRESS), moved(10, "next", ADDRESS)];
    let owner = replica(&client, 0, 1);
    let (sent, _) = trace(&client, WRITE, errors).await;
    assert_eq!(sent, [owner.clone(), forwarded(), owner]);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_reached_at_its_address_in_the_snapshot() {
    let client = cut_off();
    for address in [ADDRESS, ""] {
        let error = moved(9, &replica_name(&client, 1), address);
        let (sent, _) = trace(&client, WRITE, [error]).await;
        assert_eq!(sent, [replica(&client, 0, 1), replica(&client, 1, 2)]);
    }
}

#[tokio::test(start_paused = true)]
async fn other_refusals_and_unusable_hints_stay_with_the_snapshot() {
    let client = cut_off();
    let plain = CallError::NotOwner {
        epoch: Epoch(9),
        owner: NodeId::new("new").ok(),
    };
    for error in [
        plain.into(),
        moved(2, "new", ADDRESS),
        moved(9, &replica_name(&client, 0), ADDRESS),
        moved(9, "", ADDRESS),
        moved(9, "new\n", ADDRESS),
        moved(9, "new", ""),
        moved(9, "new", "new.invalid:65536"),
        moved(9, "new", "http://new.invalid:9"),
    ] {
        let (sent, _) = trace(&client, WRITE, [error]).await;
        assert_eq!(sent, [replica(&client, 0, 1), replica(&client, 0, 1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_newer_snapshot_is_preferred_to_the_hint() {
    let ring = TestRing::new(["a"]);
    let (router, mut sent) = (router(&ring.client()), Vec::new());
    let call = router.call_forwarding(WRITE, KEY, DEADLINE, |target| {
        sent.push(describe(&target));
        if sent.len() > 1 {
            return ready(Ok(()));
        }
        ring.join("new");
        ready(Err(AttemptError::moved(ring.remove("a"), "new", ADDRESS)))
    });
    call.await.unwrap();
    assert_eq!(sent, ["a a.invalid:7000 1", "new new.invalid:7000 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_write_is_not_repeated_after_an_unknown_outcome() {
    let lost = CallError::Unknown("no response".into());
    let (sent, result) = trace(&cut_off(), WRITE, [moved(9, "new", ADDRESS), lost.into()]).await;
    assert!(matches!(result, Err(Error::Unknown { .. })), "{result:?}");
    assert_eq!(sent.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_read_tries_the_other_replicas_if_the_destination_fails() {
    let client = cut_off();
    let kind = CallKind {
        reach: Reach::Any,
        repeatable: true,
    };
    let down = CallError::Unavailable("refused".into());
    let (sent, _) = trace(&client, kind, [moved(9, "new", ADDRESS), down.into()]).await;
    let expected = [replica(&client, 0, 1), forwarded(), replica(&client, 1, 1)];
    assert_eq!(sent, expected);
}

#[tokio::test(start_paused = true)]
async fn forwarded_attempts_count_toward_the_limit() {
    let errors = std::iter::repeat_with(|| moved(9, "new", ADDRESS));
    let (sent, result) = trace(&cut_off(), WRITE, errors).await;
    assert!(matches!(result, Err(Error::Stale { .. })), "{result:?}");
    assert_eq!(sent.len(), 4);
}
