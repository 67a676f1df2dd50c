//! One ring's snapshot and servers. It runs commands until each has a reply.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::HashMap,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_client::Client;
use annulus_ring::{Availability, Endpoint, Handle, Lookup, Member, MemberState};
use annulus_util::Backoff;
use futures::{StreamExt as _, stream::FuturesUnordered};
use smallvec::SmallVec;
use tokio::time::sleep;
use tracing::warn;

use super::{
    Context, GatewayConfig,
    backend::{Backend, Job, Outcome, Unit},
    budget::Lease,
    failure::Failure,
    flight::{Clock, Flight, Op},
    hot_keys::HotKeys,
    keyspace::{Tour, TourHistory},
    near::NearCache,
    resp::{self, Protocol},
    stats::Stats,
};
use crate::{
    client::{SERVICE, member},
    fence::addressee,
    server::Server,
    tls::RedisTls,
};

/// The pauses of a request that waits for a snapshot or a fence.
pub(super) const RETRY: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(40));

/// The most slots whose images one client holds at a time, at up to 2 MiB each.
const MAX_SHARED_WRITES: usize = 32;

const NO_ADDRESS: &str =
    "its agent publishes no Redis address; a gateway needs a cache ring of `annulus redis serve`";

/// The client that commands run for.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub protocol: Protocol,
    /// Any of its leases.
    pub lease: &'a Lease,
}

/// A snapshot, and what is derived from it on first use.
pub(super) struct View {
    pub lookup: Arc<Lookup>,
    /// By handle.
    backends: RefCell<Vec<Option<Rc<Backend>>>>,
    pub owners: OnceCell<Tour>,
    pub holders: OnceCell<Tour>,
}

pub(super) struct Ring {
    pub context: Rc<Context>,
    pub client: Client,
    pub near_cache: Option<NearCache>,
    pub hot_keys: Option<RefCell<HotKeys>>,
    pub stats: Stats,
    /// Whether a transaction or `RENAME` across slots is refused instead of split.
    pub is_multi_strict: bool,
    pub is_rename_strict: bool,
    /// Whether a server rejects the gateway, and no other is usable.
    pub is_locked_out: Cell<bool>,
    /// One for the owners, and one for all holders.
    pub tours: [RefCell<TourHistory>; 2],
    view: RefCell<Option<Rc<View>>>,
    /// By addressee and address.
    backends: RefCell<HashMap<(String, Endpoint), Rc<Backend>>>,
}

fn place(lookup: &Lookup, node: Handle) -> Option<(String, Endpoint)> {
    let node = member(lookup, node);
    let service = lookup.service(&node.node_id)?.clone();
    Some((addressee(lookup.snapshot(), node), service))
}

/// The members that were serving `before`, and have been removed since. A client that follows the epochs first sees
/// such a member marked down or draining.
fn vanished<'a>(before: &'a [Member], now: &'a [Member]) -> impl Iterator<Item = &'a Member> {
    before.iter().filter(move |old| {
        let is_same =
            |new: &Member| new.node_id == old.node_id && new.incarnation == old.incarnation;
        old.state == MemberState::Active
            && old.availability == Availability::Up
            && !now.iter().any(is_same)
    })
}

fn spans_slots(lookup: &Lookup, ops: &[Op], positions: &[usize]) -> bool {
    let keys = positions.iter().flat_map(|at| &ops[*at].keys);
    let mut slots = keys.map(|key| lookup.slot(key));
    let first = slots.next();
    slots.any(|slot| Some(slot) != first)
}

impl Ring {
    pub(super) fn new(context: Rc<Context>, client: Client, config: &GatewayConfig) -> Self {
        Self {
            hot_keys: config.hot_keys.then(|| HotKeys::new(Instant::now()).into()),
            near_cache: config
                .near_cache
                .map(|ttl| NearCache::new(ttl, &context.metrics)),
            context,
            client,
            tours: Default::default(),
            stats: Stats::default(),
            is_multi_strict: config.strict_multi,
            is_rename_strict: config.strict_rename,
            is_locked_out: Cell::new(false),
            view: RefCell::default(),
            backends: RefCell::default(),
        }
    }

    /// The newest snapshot.
    pub(super) fn view(&self) -> Result<Rc<View>, Failure> {
        let Some(lookup) = self.client.current() else {
            let (ring, error) = (self.client.ring(), self.client.status().last_error);
            let error = error.unwrap_or_else(|| "the control plane has not answered".into());
            let why = format!("the gateway has no snapshot of ring {ring}: {error}");
            return Err(Failure::Unavailable(why));
        };
        let mut view = self.view.borrow_mut();
        if let Some(view) = view
            .as_ref()
            .filter(|view| Arc::ptr_eq(&view.lookup, &lookup))
        {
            return Ok(view.clone());
        }
        if let Some(before) = view.as_ref() {
            for node in vanished(
                &before.lookup.snapshot().members,
                &lookup.snapshot().members,
            ) {
                warn!(
                    ring = %self.client.ring(),
                    node = %node.node_id,
                    "the gateway learned late of a node's removal; if it was cut off together with that node, reads may have been stale and writes lost"
                );
            }
        }
        let members = lookup.snapshot().members.iter();
        let places = Vec::from_iter(members.filter_map(|node| place(&lookup, node.handle)));
        (self.backends.borrow_mut()).retain(|known, _| places.contains(known));
        let ring = [("ring", self.client.ring().to_string())];
        let epoch = i64::try_from(lookup.epoch().0).unwrap_or(i64::MAX);
        self.context.metrics.epoch.get_or_create(&ring).set(epoch);
        let new = Rc::new(View {
            lookup,
            backends: RefCell::default(),
            owners: OnceCell::new(),
            holders: OnceCell::new(),
        });
        Ok(view.insert(new).clone())
    }

    pub(super) fn backend(
        &self,
        view: &View,
        lookup: &Arc<Lookup>,
        node: Handle,
    ) -> Result<Rc<Backend>, String> {
        let (mut known, at) = (view.backends.borrow_mut(), node.0 as usize);
        let is_current = Arc::ptr_eq(&view.lookup, lookup);
        if let (true, Some(Some(backend))) = (is_current, known.get(at)) {
            return Ok(backend.clone());
        }
        let place = place(lookup, node).ok_or(NO_ADDRESS)?;
        let found = self.backends.borrow().get(&place).cloned();
        let backend = match found {
            Some(backend) => backend,
            None => {
                let url = self.context.url.replace(SERVICE, place.1.as_str());
                let server =
                    Server::new(&url, &RedisTls::default()).map_err(|error| error.to_string())?;
                let backend = Rc::new(Backend::new(self.context.clone(), &server, place.0.clone()));
                self.backends.borrow_mut().insert(place, backend.clone());
                backend
            }
        };
        if is_current {
            let length = known.len().max(at + 1);
            known.resize(length, None);
            known[at] = Some(backend.clone());
        }
        Ok(backend)
    }

    /// A write that cannot reach all of its servers fails before it has any effect.
    fn destination(&self, view: &View, unit: &Unit) -> Result<Rc<Backend>, String> {
        for peer in &unit.peers {
            let backend = self.backend(view, &unit.lookup, *peer);
            if let Some(reason) = backend.map_or_else(Some, |backend| backend.failure()) {
                let peer = &member(&unit.lookup, *peer).node_id;
                return Err(format!(
                    "it shares the slot with that of node {peer}: {reason}"
                ));
            }
        }
        self.backend(view, &unit.lookup, unit.node)
    }

    /// Connects to the members until `is_done`. Otherwise, says what is wrong with one of them.
    pub(super) async fn connect(
        &self,
        lease: &Lease,
        is_done: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        let view = self.view()?;
        let members = view.lookup.snapshot().members.iter();
        let backends =
            members.filter_map(|node| self.backend(&view, &view.lookup, node.handle).ok());
        let mut connections = FuturesUnordered::from_iter(backends.map(|backend| {
            let (units, lease) = (Vec::new(), lease.sibling());
            backend.submit(Job { units, lease }, Protocol::Resp2)
        }));
        while !is_done() {
            if connections.next().await.is_none() {
                let (ping, protocol) = (resp::strings(&["PING"]), Protocol::Resp2);
                return Box::pin(self.ask_any(&ping, Caller { protocol, lease }))
                    .await
                    .map(drop);
            }
        }
        Ok(())
    }

    /// Sends the units, each server's in one job, and returns them to `each`. `paid` takes over the
    /// replies' memory.
    pub(super) async fn exchange(
        &self,
        view: &View,
        units: impl IntoIterator<Item = Unit>,
        (protocol, paid): (Protocol, &mut Lease),
        mut each: impl FnMut(Unit),
    ) {
        let mut jobs: SmallVec<(Rc<Backend>, Vec<Unit>), 4> = SmallVec::new();
        for mut unit in units {
            match self.destination(view, &unit) {
                Ok(backend) => match jobs
                    .iter_mut()
                    .find(|(known, _)| Rc::ptr_eq(known, &backend))
                {
                    Some((_, units)) => units.push(unit),
                    None => jobs.push((backend, vec![unit])),
                },
                Err(reason) => {
                    unit.outcome = Outcome::Failed(reason);
                    each(unit);
                }
            }
        }
        let submitted: SmallVec<_, 4> =
            SmallVec::from_iter(jobs.iter_mut().map(|(backend, units)| {
                let (units, lease) = (std::mem::take(units), paid.sibling());
                backend.submit(Job { units, lease }, protocol)
            }));
        for job in submitted {
            let job = job.await.expect("a backend returns every job");
            paid.set(paid.bytes() + job.lease.bytes());
            job.units.into_iter().for_each(&mut each);
        }
    }

    /// Gives a reply to each command that has none. Returns the size of what the servers sent.
    pub(super) async fn run(&self, ops: &mut [Op], is_atomic: bool, caller: Caller<'_>) -> usize {
        let (mut start, mut pauses, mut paid) = (Instant::now(), None, caller.lease.sibling());
        let (timeout, mut elapsed) = (self.context.timeout, Duration::ZERO);
        let mut open = Vec::from_iter((0..ops.len()).filter(|at| ops[*at].command.reply.is_none()));
        let (mut flights, mut units) = (Vec::<Flight>::new(), Vec::new());
        let mut last = None::<Rc<View>>;
        while !(flights.is_empty() && open.is_empty()) {
            let view = match (self.view(), &last) {
                (Ok(view), _) => view,
                (Err(_), Some(last)) => last.clone(),
                (Err(failure), None) => {
                    open.iter()
                        .for_each(|at| ops[*at].command.reject(Err(failure.clone())));
                    break;
                }
            };
            let outdated = flights.extract_if(.., |flight| flight.is_outdated(&view.lookup));
            open.extend(outdated.flat_map(|flight| flight.ops));
            // Checked with each snapshot, because doubling the slots can separate a waiting transaction's keys.
            if is_atomic && self.is_multi_strict && spans_slots(&view.lookup, ops, &open) {
                for at in open.drain(..) {
                    let refusal = Failure::not_atomic("exec", "--strict-multi");
                    ops[at].command.reject(Err(refusal));
                }
            }
            Flight::group(&view.lookup, ops, open.drain(..), is_atomic, &mut flights);
            let clock = Clock { timeout, elapsed };
            let (count, mut shared) = (flights.len(), 0);
            for (id, flight) in flights.iter_mut().enumerate() {
                shared += usize::from(
                    count > MAX_SHARED_WRITES && flight.needs_images(&view.lookup, ops),
                );
                if shared > MAX_SHARED_WRITES && flight.can_restart() {
                    flight.waits = true;
                    continue;
                }
                if flight.reserve(&self.context.large_images, ops, clock) {
                    flight.next(&view.lookup, ops, clock, &mut |unit| {
                        units.push(Unit { id, ..unit })
                    });
                }
            }
            let feed = |unit: Unit| flights[unit.id].feed(unit, ops, clock);
            self.exchange(&view, units.drain(..), (caller.protocol, &mut paid), feed)
                .await;
            if flights.iter().any(|flight| flight.is_stale) {
                self.client.refresh(view.lookup.epoch());
            }
            let mut has_carried = false;
            flights.retain_mut(|flight| {
                has_carried |= std::mem::take(&mut flight.has_carried);
                if flight.dropped > 0 {
                    warn!(ring = %self.client.ring(), "another server deleted a written key instead of storing it; see dropped_keys_total");
                    (self.context.metrics.dropped_keys).inc_by(std::mem::take(&mut flight.dropped));
                }
                !flight.is_done
            });
            if !flights.is_empty() {
                if flights.len() == count && flights.iter().all(|flight| flight.waits) {
                    let pauses = pauses.get_or_insert_with(|| Backoff::new(RETRY.0, RETRY.1));
                    sleep(pauses.next_delay()).await;
                }
                // The flights that had to wait for their turn get the whole timeout.
                if has_carried || (shared > MAX_SHARED_WRITES && flights.len() < count) {
                    start = Instant::now();
                }
                elapsed = start.elapsed();
            }
            last = Some(view);
        }
        paid.bytes()
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Incarnation, NodeId, Weight, Zone};

    use super::*;

    #[test]
    fn a_removal_is_reported_only_if_the_node_seemed_to_serve() {
        let serving = Member {
            node_id: NodeId::new("n1").unwrap(),
            incarnation: Incarnation(1),
            handle: Handle::NONE,
            zone: Zone::new("z").unwrap(),
            weight: Weight::new(1).unwrap(),
            endpoint: Endpoint::new("n1:1").unwrap(),
            state: MemberState::Active,
            availability: Availability::Up,
        };
        let [mut down, mut draining, mut rejoined] = [(); 3].map(|()| serving.clone());
        down.availability = Availability::Down;
        draining.state = MemberState::Draining;
        rejoined.incarnation = Incarnation(2);
        for (before, now, expected) in [
            (&serving, None, 1),
            (&serving, Some(&rejoined), 1),
            (&serving, Some(&down), 0),
            (&down, None, 0),
            (&draining, None, 0),
        ] {
            let now: Vec<_> = now.into_iter().cloned().collect();
            let found = vanished(std::slice::from_ref(before), &now);
            assert_eq!(found.count(), expected, "{before:?}");
        }
    }
}
