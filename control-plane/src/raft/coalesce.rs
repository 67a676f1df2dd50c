//! Saves a message per commit during a burst of writes.
//!
//! openraft announces each commit in an append without entries, which wakes the follower.
//! In a burst, the next entry can carry the commit index instead. An isolated commit is
//! announced at once, so followers publish its epoch without delay.

use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

use super::types::TypeConfig;

type Append = openraft::raft::AppendEntriesRequest<TypeConfig>;

/// Appends with entries that are this close together form a burst.
const BURST_GAP: Duration = Duration::from_millis(5);
/// How long an empty append waits for a successor during a burst.
const LINGER: Duration = Duration::from_millis(1);

/// Drops empty appends that a later one replaces. `appends` must be one replication stream, in
/// which each request starts where the previous one ended.
pub(super) fn coalesce(appends: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    let start = (appends.fuse(), None::<Instant>, false);
    stream::unfold(
        start,
        |(mut appends, mut last_entries, mut burst)| async move {
            let mut append = appends.next().await?;
            let deadline = Instant::now() + LINGER;
            while burst && append.entries.is_empty() {
                match timeout_at(deadline, appends.next()).await {
                    Ok(Some(next)) => append = next,
                    Ok(None) | Err(_) => burst = false,
                }
            }
            if !append.entries.is_empty() {
                let previous = last_entries.replace(Instant::now());
                burst = previous.is_some_and(|at| at.elapsed() < BURST_GAP);
            }
            Some((append, (appends, last_entries, burst)))
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Payload, RaftEntry, Vote, log_id};

    #[tokio::test(start_paused = true)]
    async fn empty_appends_are_dropped_only_during_a_write_burst() {
        let append = |committed, entries| Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, committed)),
            leader_commit: Some(log_id(1, committed)),
            entries,
        };
        let appends = (1..=3).flat_map(|index| {
            let entry = RaftEntry {
                log_id: log_id(1, index),
                payload: Payload::Blank,
            };
            [append(index - 1, vec![entry]), append(index, Vec::new())]
        });
        let sent: Vec<_> = coalesce(stream::iter(appends).chain(stream::pending()))
            .map(|append| (append.entries.len(), append.leader_commit.unwrap().index))
            .take(5)
            .collect()
            .await;
        assert_eq!(sent, [(1, 0), (0, 1), (1, 1), (1, 2), (0, 3)]);
    }
}
