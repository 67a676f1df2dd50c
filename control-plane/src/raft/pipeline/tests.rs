use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use annulus_proto::v1::append_response::Outcome;
use tokio::time::sleep;

use super::*;
use crate::raft::types::{Payload, RaftEntry, Vote, log_id};

const ROUND_TRIP: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default, PartialEq)]
enum Behavior {
    #[default]
    Healthy,
    OldVersion,
    Freezes,
    EndsStreamsAfterOneAppend,
    Conflicts,
    KeepsMoving,
    Lags,
}

#[derive(Default)]
struct Follower {
    behavior: Behavior,
    unary_calls: usize,
    streams: usize,
    streamed: Arc<AtomicUsize>,
}

async fn respond(outcome: Outcome, accepts_stream: bool) -> v1::AppendResponse {
    sleep(ROUND_TRIP).await;
    v1::AppendResponse {
        outcome: outcome.into(),
        accepts_stream,
        ..v1::AppendResponse::default()
    }
}

impl Transport for Follower {
    async fn unary(&mut self, _: v1::AppendRequest) -> Result<v1::AppendResponse, RpcError> {
        self.unary_calls += 1;
        Ok(respond(Outcome::Success, self.behavior != Behavior::OldVersion).await)
    }

    fn open(&mut self, requests: Requests) -> Result<Responses, RpcError> {
        self.streams += 1;
        let (behavior, streamed) = (self.behavior, self.streamed.clone());
        let responses = requests.map(move |_| {
            streamed.fetch_add(1, Relaxed);
            async move {
                match behavior {
                    Behavior::Freezes => std::future::pending().await,
                    Behavior::Conflicts => Ok(respond(Outcome::Conflict, true).await),
                    _ => Ok(respond(Outcome::Success, true).await),
                }
            }
        });
        let limit = match behavior {
            Behavior::EndsStreamsAfterOneAppend => 1,
            _ => usize::MAX,
        };
        Ok(responses.buffered(1_000).take(limit).boxed())
    }

    fn is_outdated(&self) -> bool {
        self.behavior == Behavior::KeepsMoving
    }

    fn floor(&self) -> u64 {
        if self.behavior == Behavior::Lags {
            2
        } else {
            1
        }
    }

    fn timeout(&self, _: usize) -> Duration {
        TIMEOUT
    }

    fn conclude(
        &self,
        _: Instant,
        _: Duration,
        result: Option<Result<v1::AppendResponse, Status>>,
    ) -> Result<v1::AppendResponse, RpcError> {
        let result = result.unwrap_or_else(|| Err(Status::deadline_exceeded("")));
        result.map_err(malformed)
    }
}

/// Sends `count` entries, `gap` apart. Returns the follower, each acknowledged index or `None` for a failure,
/// and the simulated time.
async fn replicate(
    behavior: Behavior,
    count: u64,
    gap: Duration,
) -> (Follower, Vec<Option<u64>>, Duration) {
    let appends = stream::iter(1..=count).then(move |index| async move {
        sleep(gap).await;
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, index - 1)),
            leader_commit: None,
            entries: vec![RaftEntry {
                log_id: log_id(1, index),
                payload: Payload::Blank,
            }],
        }
    });
    let mut follower = Follower {
        behavior,
        ..Follower::default()
    };
    let start = Instant::now();
    let results =
        send(&mut follower, appends.boxed()).map(|result| Some(result.ok()?.ok()??.index));
    let results = results.collect().await;
    (follower, results, start.elapsed())
}

fn acknowledged(count: u64) -> Vec<Option<u64>> {
    (1..=count).map(Some).collect()
}

#[tokio::test(start_paused = true)]
async fn a_window_of_appends_takes_one_round_trip_and_is_acknowledged_in_order() {
    let count = 1 + 3 * WINDOW as u64;
    let (follower, results, took) = replicate(Behavior::Healthy, count, Duration::ZERO).await;
    assert_eq!(results, acknowledged(count));
    assert_eq!((follower.unary_calls, follower.streams), (1, 1));
    assert_eq!(took, 4 * ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_and_older_followers_get_no_stream() {
    for (behavior, count) in [(Behavior::Healthy, 1), (Behavior::OldVersion, 5)] {
        let (follower, results, _) = replicate(behavior, count, Duration::ZERO).await;
        assert_eq!((results, follower.streams), (acknowledged(count), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_frozen_follower_gets_one_window_and_times_out_as_a_unary_call_would() {
    let gap = ROUND_TRIP;
    let (follower, results, took) = replicate(Behavior::Freezes, 100, gap).await;
    assert_eq!(results, [Some(1), None]);
    assert_eq!(follower.streamed.load(Relaxed), WINDOW);
    assert_eq!(took, gap + ROUND_TRIP + gap + TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_has_no_timeout() {
    let (follower, results, _) = replicate(Behavior::Healthy, 4, 2 * TIMEOUT).await;
    assert_eq!((results, follower.streams), (acknowledged(4), 1));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_stream_fails_only_unanswered_appends() {
    let behavior = Behavior::EndsStreamsAfterOneAppend;
    let (_, results, _) = replicate(behavior, 4, Duration::ZERO).await;
    assert_eq!(results, [Some(1), Some(2), None]);
    let (follower, results, _) = replicate(behavior, 4, TIMEOUT).await;
    assert_eq!((results, follower.unary_calls), (acknowledged(4), 2));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_acknowledged_after_a_conflict() {
    let (_, results, _) = replicate(Behavior::Conflicts, 4, Duration::ZERO).await;
    assert_eq!(results, [Some(1), None]);
}

#[tokio::test(start_paused = true)]
async fn an_outdated_stream_is_replaced_without_losing_an_append() {
    let (follower, results, _) = replicate(Behavior::KeepsMoving, 6, Duration::ZERO).await;
    assert_eq!((results, follower.streams), (acknowledged(6), 3));
}

#[tokio::test(start_paused = true)]
async fn entries_that_are_being_purged_are_not_sent() {
    let (follower, results, _) = replicate(Behavior::Lags, 4, Duration::ZERO).await;
    assert_eq!((results, follower.unary_calls), (vec![None], 0));
}
