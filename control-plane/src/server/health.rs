//! Whether this server is of use, as supervisors ask it: the gRPC health protocol, `grpc.health.v1`.

use std::{sync::Arc, time::Duration};

use tokio::task::JoinHandle;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::server::context::Context;

/// How often it is looked at when nothing wakes.
const LOOK: Duration = Duration::from_millis(500);

/// Serving while the leader is heard, as watch streams are; NotServing before a cluster is founded,
/// while the server has diverged, and from the moment a server is asked to stop.
#[derive(Debug)]
pub(crate) struct Health {
    reporter: HealthReporter,
    looks: JoinHandle<()>,
}

impl Health {
    /// Begins as NotServing, and looks until it is told to leave.
    pub(crate) async fn start(context: Arc<Context>, reporter: HealthReporter) -> Self {
        say(&reporter, false).await;
        let told = reporter.clone();
        let looks = tokio::spawn(async move {
            let mut standings = context.node.standings();
            let bound = Duration::from_millis(context.config.watch.behind_ms.get().into());
            let mut serves = false;
            loop {
                let heard = context.node.last_heard();
                let now = heard.is_some_and(|ago| ago <= bound)
                    && context.node.shared().divergence().is_none();
                if now != serves {
                    say(&told, now).await;
                    serves = now;
                }
                tokio::select! {
                    biased;
                    () = context.stop.cancelled() => return,
                    changed = standings.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(LOOK) => {}
                }
            }
        });
        Self { reporter, looks }
    }

    /// Nobody should begin anything here any more.
    pub(crate) async fn leave(&mut self) {
        self.looks.abort();
        // Its last word may be under way.
        let _ = (&mut self.looks).await;
        say(&self.reporter, false).await;
    }
}

async fn say(reporter: &HealthReporter, serves: bool) {
    let status = match serves {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    };
    // The whole server: it serves everything or nothing.
    reporter.set_service_status("", status).await;
}
