//! The shared connections to one Redis server.
//!
//! One connection per protocol version takes all waiting jobs as its next batch. If a batch takes long, as
//! with a large value, another connection takes over, so that other clients do not wait for it.

mod admission;
mod cursor;
mod deadlines;
mod link;
mod probe;
mod reports;
mod unit;
pub(super) mod wire;

use std::{
    cell::{Cell, OnceCell, RefCell},
    io,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use annulus_agent::cache::Clock;
use annulus_util::Backoff;
use redis::ConnectionInfo;
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::spawn_local,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use self::{
    admission::{Fence, Refusals},
    link::Link,
    reports::Reports,
};
pub(crate) use self::{
    probe::Probe,
    unit::{Access, Command, Handling, Job, Kind, Outcome, Unit},
};
use super::{Context, resp::Protocol};

const MAX_CONNECTIONS: usize = 4;
const MAX_BATCH_JOBS: usize = 256;
/// After this time, the next batch no longer waits for the running one.
const SLOW_BATCH: Duration = Duration::from_millis(20);
const PROBE_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

type Queued = (Job, oneshot::Sender<Job>);

/// What the connections to one server share.
struct Target {
    context: Rc<Context>,
    info: ConnectionInfo,
    /// The server's address, for logs.
    url: String,
    /// The node, as its fence must name it.
    addressee: String,
    /// Why the server is unreachable. Jobs fail at once until a probe reaches it.
    failure: RefCell<Option<String>>,
    /// The number of batches that the server has answered.
    answers: Cell<u64>,
    /// Each open connection holds a clone.
    links: Rc<()>,
    clock: Clock,
    /// The fence that a connection has read last.
    fence: RefCell<Option<Rc<Fence>>>,
    refusals: RefCell<Refusals>,
    reports: RefCell<Reports>,
}

/// The connections of one protocol version.
struct Pool {
    target: Rc<Target>,
    protocol: Protocol,
    /// Locked by the connection that takes the next batch.
    queue: Mutex<mpsc::UnboundedReceiver<Queued>>,
    connections: Cell<usize>,
    /// How many of them are waiting for the queue.
    spare: Cell<usize>,
}

/// One node's server. Its connections close when it is dropped.
pub(crate) struct Backend {
    target: Rc<Target>,
    /// Each client has at most one job in them.
    queues: [OnceCell<mpsc::UnboundedSender<Queued>>; 2],
}

impl Backend {
    pub(crate) fn new(
        context: Rc<Context>,
        server: &crate::server::Server,
        addressee: String,
    ) -> Self {
        let target = Rc::new(Target {
            context,
            info: server.info().clone(),
            url: server.url().to_owned(),
            addressee,
            failure: RefCell::default(),
            answers: Cell::new(0),
            links: Rc::default(),
            clock: Clock::default(),
            fence: RefCell::default(),
            refusals: RefCell::new(Refusals::of(server.url())),
            reports: RefCell::default(),
        });
        let queues = Default::default();
        Self { target, queues }
    }

    /// Why the server is known to be unreachable.
    pub(crate) fn failure(&self) -> Option<String> {
        self.target.failure.borrow().clone()
    }

    /// Queues `job` at once. It comes back with its outcomes within the timeout of its batch.
    pub(crate) fn submit(&self, job: Job, protocol: Protocol) -> oneshot::Receiver<Job> {
        let (done, receiver) = oneshot::channel();
        if self.target.failure.borrow().is_some() {
            self.target.finish(job, done, None);
            return receiver;
        }
        let queue = self.queues[protocol as usize].get_or_init(|| {
            let (sender, queue) = mpsc::unbounded_channel();
            let pool = Pool {
                target: self.target.clone(),
                protocol,
                queue: Mutex::new(queue),
                connections: Cell::new(0),
                spare: Cell::new(0),
            };
            Rc::new(pool).add_connection();
            sender
        });
        // The queue outlives its sender.
        drop(queue.send((job, done)));
        receiver
    }
}

impl Target {
    /// Returns a job to its client. `error` has ended its batch.
    fn finish(&self, mut job: Job, done: oneshot::Sender<Job>, error: Option<&io::Error>) {
        for unit in &mut job.units {
            match (&mut unit.outcome, &*self.failure.borrow(), error) {
                (Outcome::Pending, Some(failure), _) => {
                    unit.outcome = Outcome::Failed(failure.clone())
                }
                (Outcome::Unknown(why), _, Some(error)) if why.is_empty() => {
                    *why = error.to_string()
                }
                _ => {}
            }
        }
        // The client is gone only if the gateway is stopping.
        drop(done.send(job));
    }

    /// Fails all jobs until the server can be reached again.
    fn fail(self: &Rc<Self>, error: &io::Error) {
        if self.failure.replace(Some(error.to_string())).is_some() {
            return;
        }
        warn!(server = self.url, %error, "cannot use a Redis server");
        let weak = Rc::downgrade(self);
        spawn_local(async move {
            let mut pauses = Backoff::new(PROBE_INTERVAL.0, PROBE_INTERVAL.1);
            while let Some(target) = weak.upgrade() {
                sleep(pauses.next_delay()).await;
                let probe = Link::open(target.clone(), Protocol::Resp2);
                if let Ok(Ok(_)) = timeout(target.context.timeout, probe).await {
                    info!(server = target.url, "the Redis server works again");
                    target.failure.take();
                    return;
                }
            }
        });
    }
}

impl Pool {
    fn add_connection(self: &Rc<Self>) {
        self.connections.set(self.connections.get() + 1);
        spawn_local(self.clone().work());
    }

    async fn work(self: Rc<Self>) {
        let (mut link, mut turn) = (None::<Link>, None);
        let (mut queued, mut jobs, mut senders) = (Vec::new(), Vec::new(), Vec::new());
        // Postponing one timer is cheaper than starting one for each batch.
        let mut slow = pin!(sleep(SLOW_BATCH));
        loop {
            let closed = async {
                match &mut link {
                    Some(link) => link.wire.closed().await,
                    None => std::future::pending().await,
                }
            };
            let take = async {
                let queue = match &mut turn {
                    Some(queue) => queue,
                    None => turn.insert(self.await_turn().await),
                };
                queue.recv_many(&mut queued, MAX_BATCH_JOBS).await
            };
            tokio::select! {
                biased;
                // A write on a connection that the server has closed would have an unknown outcome.
                () = closed => {
                    link = None;
                    continue;
                }
                count = take => if count == 0 { return },
            }
            for (job, done) in queued.drain(..) {
                jobs.push(job);
                senders.push(done);
            }
            let result = {
                let mut batch = pin!(self.run(&mut link, &mut jobs));
                slow.as_mut().reset(Instant::now() + SLOW_BATCH);
                tokio::select! {
                    biased;
                    result = &mut batch => result,
                    () = &mut slow => {
                        turn = None;
                        self.finish_slowly(batch).await
                    }
                }
            };
            link.take_if(|link| result.is_err() || link.should_redial());
            for (job, done) in jobs.drain(..).zip(senders.drain(..)) {
                self.target.finish(job, done, result.as_ref().err());
            }
            if result.is_err() && self.connections.get() > 1 {
                return self.connections.update(|count| count - 1);
            }
        }
    }

    async fn await_turn(&self) -> tokio::sync::MutexGuard<'_, mpsc::UnboundedReceiver<Queued>> {
        struct Waiting<'a>(&'a Cell<usize>);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.set(self.0.get() - 1);
            }
        }
        self.spare.set(self.spare.get() + 1);
        let _waiting = Waiting(&self.spare);
        self.queue.lock().await
    }

    async fn run(&self, link: &mut Option<Link>, jobs: &mut [Job]) -> io::Result<()> {
        if self.target.failure.borrow().is_some() {
            *link = None;
            return Ok(());
        }
        let link = match link {
            Some(link) => link,
            None => {
                let opened = Box::pin(Link::open(self.target.clone(), self.protocol)).await;
                // The other connections may still work, as at the server's `maxclients`.
                let is_last = || self.connections.get() == 1;
                link.insert(opened.inspect_err(|error| {
                    if is_last() {
                        self.target.fail(error)
                    }
                })?)
            }
        };
        link.run(jobs).await?;
        self.target.answers.update(|count| count + 1);
        Ok(())
    }

    async fn finish_slowly(
        self: &Rc<Self>,
        batch: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        if self.spare.get() == 0 && self.connections.get() < MAX_CONNECTIONS {
            self.add_connection();
        }
        let (limit, answers) = (self.target.context.timeout, self.target.answers.get());
        timeout(limit, batch).await.unwrap_or_else(|_| {
            let error = io::Error::other(format!("it did not answer within {limit:?}"));
            // One heavy batch does not make the server unreachable for the others.
            if self.target.answers.get() == answers {
                self.target.fail(&error);
            }
            Err(error)
        })
    }
}
