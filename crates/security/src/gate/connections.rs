//! The table of open connections.
//!
//! A connection is pending until its first authenticated call. One timeout and one limit therefore
//! cover idle sockets, slow handshakes, slow first headers and callers that are only ever refused.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking, time::timeout};

use super::Shared;
use crate::{
    Role,
    handshake::{Failure, Peer},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) enum Authentication {
    Plaintext,
    /// A trusted certificate without a usable identity, and what is wrong with it.
    NoIdentity(String),
    Peer(Peer),
}

pub(super) struct Session {
    id: u64,
    pub remote: SocketAddr,
    opened: Instant,
    pub authentication: OnceLock<Authentication>,
    closed: AtomicBool,
    waker: AtomicWaker,
}

impl Session {
    pub fn peer(&self) -> Option<&Peer> {
        match self.authentication.get()? {
            Authentication::Peer(peer) => Some(peer),
            _ => None,
        }
    }

    pub fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.closed.load(SeqCst) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

#[derive(Default)]
pub(super) struct Connections(Mutex<Table>);

#[derive(Default)]
struct Table {
    last_id: u64,
    pending: HashMap<IpAddr, BTreeMap<u64, Arc<Session>>>,
    pending_count: u32,
    /// Authenticated connections. Each holds a permit from its identity's connection quota.
    established: HashMap<u64, (Arc<Session>, Option<OwnedSemaphorePermit>)>,
}

impl Table {
    fn take_pending(&mut self, session: &Session) -> Option<Arc<Session>> {
        let address = session.remote.ip();
        let sessions = self.pending.get_mut(&address)?;
        let taken = sessions.remove(&session.id)?;
        if sessions.is_empty() {
            self.pending.remove(&address);
        }
        self.pending_count -= 1;
        Some(taken)
    }

    fn close(&mut self, session: &Session) {
        self.take_pending(session);
        self.established.remove(&session.id);
        session.closed.store(true, SeqCst);
        session.waker.wake();
    }
}

impl Connections {
    pub fn open(&self, remote: SocketAddr) -> Arc<Session> {
        let mut table = self.0.lock();
        table.last_id += 1;
        let session = Arc::new(Session {
            id: table.last_id,
            remote,
            opened: Instant::now(),
            authentication: OnceLock::new(),
            closed: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        table
            .pending
            .entry(remote.ip())
            .or_default()
            .insert(session.id, session.clone());
        table.pending_count += 1;
        session
    }

    /// Closes an old unauthenticated connection if there are more than `limit`. Refusing the newest instead
    /// would let idle sockets lock every caller out.
    pub fn evict(&self, limit: u32) -> Option<SocketAddr> {
        let mut table = self.0.lock();
        if table.pending_count <= limit {
            return None;
        }
        let busiest = table
            .pending
            .values()
            .max_by_key(|sessions| sessions.len())?;
        let oldest = busiest.values().next()?.clone();
        table.close(&oldest);
        Some(oldest.remote)
    }

    /// Moves a connection from pending to established at its first authenticated call. The error describes
    /// the exceeded connection limit.
    pub fn establish(&self, session: &Session, gate: &Shared) -> Result<(), String> {
        let mut table = self.0.lock();
        if table.established.contains_key(&session.id) {
            return Ok(());
        }
        let identity = session.peer().map(|peer| &*peer.identity);
        let essential = identity.is_some_and(|identity| {
            matches!(identity.role(), Role::Server | Role::Node | Role::Admin)
        });
        let limit = gate.limits.connections;
        if !essential && table.established.len() >= limit as usize {
            return Err(format!(
                "this listener has reached its limit of {limit} connections"
            ));
        }
        let permit = gate
            .quotas
            .of(identity)
            .map(|quota| quota.connection())
            .transpose()?;
        let session = table
            .take_pending(session)
            .ok_or("the connection is closing")?;
        table.established.insert(session.id, (session, permit));
        Ok(())
    }

    pub fn close(&self, session: &Session) {
        self.0.lock().close(session);
    }

    pub fn plaintext(&self) -> usize {
        self.established()
            .iter()
            .filter(|session| session.peer().is_none())
            .count()
    }

    fn established(&self) -> Vec<Arc<Session>> {
        self.0
            .lock()
            .established
            .values()
            .map(|(session, _)| session.clone())
            .collect()
    }

    fn close_overdue(&self, limit: Duration) -> Vec<Arc<Session>> {
        let mut table = self.0.lock();
        let pending = table.pending.values().flat_map(BTreeMap::values);
        let overdue: Vec<_> = pending
            .filter(|session| session.opened.elapsed() > limit)
            .cloned()
            .collect();
        for session in &overdue {
            table.close(session);
        }
        overdue
    }
}

/// Periodically closes connections that have timed out or whose peer is revoked, expired or no longer
/// trusted. One task does this for all of them, so that none needs its own timer.
pub(super) async fn check_periodically(gate: Arc<Shared>) -> Infallible {
    let mut revoked = gate.tls.watch_revoked();
    loop {
        let _ = timeout(CHECK_INTERVAL, revoked.changed()).await;
        let gate = gate.clone();
        // After a CA change this verifies a signature for every connection.
        let _ = spawn_blocking(move || close_invalid(&gate)).await;
    }
}

fn close_invalid(gate: &Shared) {
    gate.tls.reload_if_stale();
    let limit = gate.limits.handshake_timeout;
    for session in gate.connections.close_overdue(limit) {
        if session.authentication.get().is_none() {
            let failure = Failure::new("timeout", format!("timed out after {limit:?}"));
            gate.report.handshake_failed(session.remote, None, &failure);
        }
    }
    for session in gate.connections.established() {
        if let Some(peer) = session.peer()
            && let Err(cause) = peer.revalidate(&gate.tls, None)
        {
            gate.report.closed(session.remote, &peer.identity, &cause);
            gate.connections.close(&session);
        }
    }
    gate.quotas.forget_idle();
}
