//! A server's readiness.

use std::{sync::Arc, time::Duration};

use annulus_daemon::{Health, Readiness};

use crate::context::Context;

const POLL: Duration = Duration::from_millis(500);

/// Keeps `health` current until the server stops.
pub(crate) async fn run(context: Arc<Context>, health: Health) {
    let mut standings = context.node.standings();
    loop {
        health.set_ready(readiness(&context));
        tokio::select! {
            biased;
            () = context.stop.cancelled() => return,
            changed = standings.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL) => {}
        }
    }
}

fn readiness(context: &Context) -> Readiness {
    if context.node.shared().divergence().is_some() {
        return Err("this server's state has diverged");
    }
    let bound = Duration::from_millis(context.config.watch.behind_ms.get().into());
    match context.node.last_heard() {
        Some(ago) if ago <= bound => Ok(()),
        _ => Err("no contact with a leader"),
    }
}
