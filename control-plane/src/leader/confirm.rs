//! Confirms this server's leadership with a majority, for heartbeats that extend safety windows.
//!
//! A deposed leader may keep receiving heartbeats for a while. A safety window extended by such a
//! heartbeat could last longer than the next leader waits for it to expire.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::server::context::Context;

/// The delay between confirmation rounds. One round covers all heartbeats that arrived before it.
const PAUSE: Duration = Duration::from_millis(50);

/// A round in which a majority confirmed that this server is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirmed {
    /// The Raft term of the round.
    pub(crate) term: u64,
    /// When the round began. It confirms the heartbeats that arrived before this time.
    pub(crate) since: Instant,
}

/// Lets control streams request confirmation rounds and receive the results.
#[derive(Debug, Default)]
pub(crate) struct Confirmer {
    wanted: Notify,
    last: watch::Sender<Option<Confirmed>>,
}

impl Confirmer {
    /// Requests a round that begins after this call.
    pub(crate) fn want(&self) {
        self.wanted.notify_one();
    }

    /// A receiver that is notified after each successful round.
    pub(crate) fn rounds(&self) -> watch::Receiver<Option<Confirmed>> {
        self.last.subscribe()
    }
}

/// Runs confirmation rounds on request, until the server stops.
pub(crate) async fn run(context: Arc<Context>) {
    let rounds = async {
        loop {
            context.confirmer.wanted.notified().await;
            match round(&context).await {
                Some(confirmed) => {
                    context.confirmer.last.send_replace(Some(confirmed));
                }
                // Streams still wait for the failed round, so retry. If another server leads, they close.
                None if context.node.standing().is_leader() => context.confirmer.want(),
                None => {}
            }
            sleep(PAUSE).await;
        }
    };
    context.stop.run_until_cancelled(rounds).await;
}

async fn round(context: &Context) -> Option<Confirmed> {
    let led = || {
        let standing = context.node.standing();
        standing.is_leader().then_some(standing.term)
    };
    let (term, since) = (led()?, Instant::now());
    let timeout = context.node.timing().leader_wait();
    context.node.linearize(timeout).await.ok()?;
    // `linearize` also succeeds on a follower, so check that this server still leads the same term.
    (led() == Some(term)).then_some(Confirmed { term, since })
}
