//! Drives the service of an exclusive ring: the hooks on slots, its lease and its routes.
//!
//! They run side by side, so that a slow hook neither lets the lease expire nor delays forwarding.

mod lease;
mod peers;
mod plan;
mod routes;
mod slots;
mod workers;

use std::{path::PathBuf, sync::Arc};

use annulus_agent::exclusive::{Assignment, Exclusive};
use tokio::sync::watch;

use crate::{Service, shared::Shared};

/// A session in which the service has stopped serving every slot that this node may not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    instance: String,
    id: String,
    /// Whether the session has been replaced or has had a failed call, so that the sidecar must attach
    /// again. The instance may still be granted leases, because it serves no slot that it should not.
    is_over: bool,
}

struct Driver<S> {
    service: Arc<S>,
    shared: Arc<Shared>,
    agent: Exclusive,
    session: watch::Sender<Option<Session>>,
    /// The only instance that may hold a lease, once it has asked this process for one. No other is told of slots.
    holder: watch::Sender<Option<String>>,
    /// Whether the holder is known to have never been given a slot.
    is_unused: watch::Sender<bool>,
    /// Whether the service refuses to copy from another host.
    is_local_only: watch::Sender<bool>,
}

impl<S> Driver<S> {
    fn assignment(&self) -> Option<Arc<Assignment>> {
        self.agent.assignments().borrow().clone()
    }

    fn end_session(&self) {
        self.session.send_if_modified(|session| {
            (session.as_mut())
                .is_some_and(|attached| !std::mem::replace(&mut attached.is_over, true))
        });
    }
}

/// Runs until it is dropped. `dir` is the agent's directory.
pub(crate) async fn run(
    service: Arc<impl Service>,
    shared: Arc<Shared>,
    agent: Exclusive,
    dir: PathBuf,
) {
    let driver = Driver {
        service,
        shared,
        agent,
        session: watch::Sender::new(None),
        holder: watch::Sender::new(None),
        is_unused: watch::Sender::new(false),
        is_local_only: watch::Sender::new(false),
    };
    tokio::join!(biased; lease::run(&driver, &dir), slots::run(&driver), routes::run(&driver), peers::run(&driver));
}
