//! Leadership confirmed again and again, for the renewals that safety windows are counted by.
//!
//! A leader that was deposed without knowing it goes on hearing its agents for a while. A window that
//! counted from such a renewal could outlast what the next leader waits for.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::server::context::Context;

/// Between two rounds: one serves all renewals that came in before it.
const PAUSE: Duration = Duration::from_millis(50);

/// A majority confirmed that this server leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirmed {
    /// In which term.
    pub(crate) term: u64,
    /// When the round began: it speaks for what was heard before.
    pub(crate) since: Instant,
}

/// Asks for rounds, and tells their end.
#[derive(Debug, Default)]
pub(crate) struct Confirmer {
    wanted: Notify,
    last: watch::Sender<Option<Confirmed>>,
}

impl Confirmer {
    /// Something was heard that a later round is to speak for.
    pub(crate) fn want(&self) {
        self.wanted.notify_one();
    }

    /// Wakes after each round that succeeded.
    pub(crate) fn rounds(&self) -> watch::Receiver<Option<Confirmed>> {
        self.last.subscribe()
    }
}

/// Runs rounds while somebody wants them, until the server ends.
pub(crate) async fn run(context: Arc<Context>) {
    let rounds = async {
        loop {
            context.confirmer.wanted.notified().await;
            match round(&context).await {
                Some(confirmed) => {
                    context.confirmer.last.send_replace(Some(confirmed));
                }
                // Who waits for it has not gone away; if another leads, its link ends.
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
    // As a follower it would be linearized by the leader.
    (led() == Some(term)).then_some(Confirmed { term, since })
}
