//! A counter service on the real middleware.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc, time::Duration};

use annulus_ring::{Endpoint, Slot};
use annulus_sidecar::{
    Error, Service,
    middleware::{Admission, Options, Origin, Ownership, Peers, Permit, State},
    protocol::Call,
};
use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use tokio::time::sleep;
use turmoil::net::UdpSocket;

use super::{
    Shared,
    checker::Instance,
    wire::{self, MAX_DATAGRAM_BYTES, Message, Response, service_host},
    work::{self, Ticker},
};
use crate::net;

/// How often a frozen handler checks whether it may continue.
const THAW_POLL: Duration = Duration::from_millis(50);
/// The longest delay before and after a hook on slots, in ms. Faults land on both sides of its effect.
const HOOK_DELAY_MS: u64 = 30;
/// The cost of a request for a hot slot. Other requests cost 1.
const HOT_COST: u32 = 5;
/// The local reads of each served slot after each `lease`.
const LOCAL_READS: usize = 2;
/// How long they take. With much less, one long handler would make its node seem slow.
const LOCAL_READ_TIME: Duration = Duration::from_millis(50);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// The count of each slot's only key.
struct Counts {
    counts: Mutex<BTreeMap<Slot, u64>>,
    is_flaky: bool,
}

impl Counts {
    fn increment(&self, slot: Slot) -> u64 {
        let mut counts = self.counts.lock();
        let count = counts.entry(slot).or_default();
        *count += 1;
        *count
    }
}

impl State for Counts {
    async fn export(&self, slot: Slot) -> Result<Bytes, Error> {
        let count = self.counts.lock().get(&slot).map(u64::to_string);
        Ok(Bytes::from(count.unwrap_or_default()))
    }

    async fn import(&self, slot: Slot, bytes: Bytes) -> Result<(), Error> {
        sleep(Duration::from_millis(fastrand::u64(..10))).await;
        if self.is_flaky && fastrand::u8(..25) == 0 {
            return Err("an injected failure".into());
        }
        let count: u64 = std::str::from_utf8(&bytes)?.parse()?;
        self.counts.lock().insert(slot, count);
        Ok(())
    }

    async fn delete(&self, slot: Slot) -> Result<(), Error> {
        self.counts.lock().remove(&slot);
        Ok(())
    }
}

struct Network;

impl Peers for Network {
    fn export(
        &self,
        source: &Endpoint,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Chunks, Error>> {
        fetch(source.clone(), request).boxed()
    }
}

async fn fetch(source: Endpoint, request: Bytes) -> Result<Chunks, Error> {
    let bytes = wire::call(&source, Message::Export(request.to_vec())).await?;
    let chunk: Result<Bytes, Error> = Ok(Bytes::from(bytes));
    Ok(stream::iter([chunk]).boxed())
}

#[derive(Clone)]
struct Process {
    instance: Instance,
    ownership: Ownership<Counts>,
    shared: Shared,
}

/// Runs a node's service. After a replacement, the old process still gets some requests, as it would on
/// open connections.
pub(super) async fn run(node: String, shared: Shared) -> turmoil::Result {
    let socket = Arc::new(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, net::PORT)).await?);
    let mut current = Process::start(&node, &shared);
    let mut previous: Option<Process> = None;
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await?;
        let message: Message = serde_json::from_slice(&buffer[..length])?;
        if shared.with(|state| state.checker.retired.contains(&current.instance)) {
            previous = Some(std::mem::replace(
                &mut current,
                Process::start(&node, &shared),
            ));
        }
        if shared.with(|state| {
            state
                .stopping
                .take_if(|stopping| *stopping == node)
                .is_some()
        }) {
            tokio::spawn(current.clone().shut_down());
        }
        previous = previous.filter(Process::report_slots);
        let is_request = matches!(message, Message::Increment { .. });
        let old = previous.as_ref().filter(|_| is_request && fastrand::bool());
        let (process, socket) = (old.unwrap_or(&current).clone(), Arc::clone(&socket));
        tokio::spawn(async move {
            let handled = process.handle(message).await;
            let response: Response = handled.map_err(|error| error.to_string());
            let bytes = serde_json::to_vec(&response).expect("bytes and text are valid JSON");
            drop(socket.send_to(&bytes, from).await);
        });
    }
}

impl Process {
    fn start(node: &str, shared: &Shared) -> Self {
        let instance = shared.with(|state| state.start_instance(node));
        let mut options = Options::default();
        options.instance = Some(instance.id());
        options.peers = Some(Arc::new(Network));
        // Every second service has the middleware's optional parts.
        let is_old = shared.with(|state| state.has_old_middleware);
        let has_extras = node.ends_with(['2', '4', '6']) && !is_old;
        options.grace = has_extras.then_some(work::GRACE);
        let counts = Counts {
            counts: Mutex::default(),
            is_flaky: !shared.is_calm,
        };
        shared.record.say(&instance.id(), "started");
        let address = net::endpoint(&service_host(node));
        let mut ownership = Ownership::with_options(address, counts, options);
        if has_extras {
            ownership = ownership.with_worker(Ticker {
                instance: instance.clone(),
                shared: shared.clone(),
                gained: Mutex::default(),
            });
        }
        Self {
            instance,
            ownership,
            shared: shared.clone(),
        }
    }

    async fn shut_down(self) {
        let stopped = self.ownership.shutdown(SHUTDOWN_TIMEOUT).await;
        let stopped = stopped.map_err(|error| error.to_string());
        self.shared.with(|state| state.stopped = Some(stopped));
    }

    /// Tells the checker for which slots a request would be acknowledged now, and returns whether any would.
    fn report_slots(&self) -> bool {
        let served = self.ownership.served();
        self.shared.with(|state| {
            for (slot, term) in &served {
                state.checker.owns(*slot, term.0, &self.instance);
            }
        });
        !served.is_empty()
    }

    async fn handle(&self, message: Message) -> Result<Vec<u8>, Error> {
        match message {
            Message::Check => Ok(self.instance.id().into_bytes()),
            Message::Hook { name, body } => {
                let call = Call::decode(&name, body.as_bytes()).ok_or("an unknown hook")??;
                self.hook(call).await
            }
            Message::Export(request) => {
                let mut chunks = self.ownership.export(&request)?;
                let mut bytes = Vec::new();
                while let Some(chunk) = chunks.next().await {
                    bytes.extend_from_slice(&chunk?);
                }
                Ok(bytes)
            }
            Message::Increment {
                key,
                generation,
                epoch,
                hops,
            } => {
                let origin = Origin {
                    generation,
                    epoch,
                    hops,
                };
                let admission = self.ownership.admit(key.as_bytes(), origin).await;
                match admission {
                    Admission::Local(permit) => self.increment(permit).await,
                    Admission::Forward { to, origin } => {
                        self.shared
                            .with(|state| state.drawn.insert("forwarded request"));
                        wire::call(&to, Message::increment(key, origin)).await
                    }
                    Admission::Refused(reason) => Err(reason.into()),
                }
            }
        }
    }

    async fn hook(&self, mut call: Call) -> Result<Vec<u8>, Error> {
        let is_on_slots = !matches!(call, Call::Lease(_) | Call::Routes(_));
        if is_on_slots {
            if self
                .shared
                .with(|state| state.failing.as_ref() == Some(&self.instance.node))
            {
                return Err("an injected failure".into());
            }
            self.note(&call);
            let delay_ms = match call {
                Call::CatchUp(_) => self.shared.with(|state| state.catch_up_delay_ms),
                _ => 0,
            };
            self.pause(delay_ms + fastrand::u64(..HOOK_DELAY_MS)).await;
        }
        let is_lease = matches!(call, Call::Lease(_));
        if let Call::Release(args) = &mut call
            && self.shared.with(|state| state.has_old_middleware)
        {
            args.wait_ms = None;
        }
        let reply = self.ownership.exclusive(call).await;
        if reply.as_ref().is_ok_and(|reply| !reply.busy.is_empty()) {
            self.shared.with(|state| state.drawn.insert("busy slot"));
        }
        self.report_slots();
        if is_lease {
            self.read_locally();
        }
        if is_on_slots {
            self.pause(fastrand::u64(..HOOK_DELAY_MS)).await;
        }
        Ok(serde_json::to_vec(&reply?)?)
    }

    /// In a run with hot slots, admits requests that need no message. The balancer needs more requests than
    /// clients can cheaply send.
    fn read_locally(&self) {
        if self.shared.with(|state| state.hot_slots.is_empty()) {
            return;
        }
        let mut permits = Vec::new();
        for (slot, _) in self.ownership.served() {
            let Some(key) = self.shared.with(|state| state.keys.get(&slot).cloned()) else {
                continue;
            };
            for _ in 0..LOCAL_READS {
                let admission = self.ownership.admit(key.as_bytes(), Origin::default());
                if let Some(Admission::Local(permit)) = admission.now_or_never() {
                    self.charge(&permit);
                    permits.push(permit);
                }
            }
        }
        tokio::spawn(async move {
            sleep(LOCAL_READ_TIME).await;
            drop(permits);
        });
    }

    fn charge(&self, permit: &Permit) {
        let slot = permit.slot();
        if self.shared.with(|state| state.hot_slots.contains(&slot)) {
            permit.set_cost(HOT_COST);
        }
    }

    fn note(&self, call: &Call) {
        let (Call::Attach(args)
        | Call::Prepare(args)
        | Call::Release(args)
        | Call::CatchUp(args)
        | Call::Gained(args)
        | Call::Lost(args)) = call
        else {
            return;
        };
        let slots = Vec::from_iter(args.slots.iter().map(|slot| slot.0));
        let line = format!("{} {slots:?} at epoch {}", call.name(), args.epoch);
        self.shared.record.say(&self.instance.id(), &line);
        self.shared.with(|state| {
            state.hooks.insert(call.name());
            if let Some(source) = &args.source {
                state.last_copy = Some((source.node.to_string(), self.instance.node.clone()));
            }
            for (slot, term) in args.slots.iter().zip(&args.terms) {
                if matches!(call, Call::CatchUp(_) | Call::Gained(_)) {
                    state.checker.holds(*slot, &self.instance);
                }
                if args.reassigned.contains(slot) {
                    let newest = state.checker.reassigned.entry(*slot).or_default();
                    *newest = term.0.max(*newest);
                }
            }
        });
    }

    async fn increment(&self, permit: Permit) -> Result<Vec<u8>, Error> {
        self.charge(&permit);
        let takes_ms = match fastrand::u8(..100) {
            // Longer than a lease.
            0 if !self.shared.is_calm => 8_000,
            // Longer than a batch may take.
            1..=2 => 2_500,
            3..=15 => fastrand::u64(..300),
            _ => 0,
        };
        self.pause(takes_ms).await;
        self.count(&permit)?;
        let is_held = (self.shared).with(|state| state.open_streams.contains(&permit.slot()));
        if is_held || fastrand::u8(..100) == 0 {
            let (process, shared) = (self.clone(), self.shared.clone());
            let send = move |permit: &Permit| drop(process.count(permit));
            tokio::spawn(work::stream(permit, shared, send));
        }
        Ok(Vec::new())
    }

    /// Increments the slot's counter, and acknowledges that if it may.
    fn count(&self, permit: &Permit) -> Result<(), Error> {
        let (slot, term) = (permit.slot(), permit.term());
        let count = self.ownership.state().increment(slot);
        if !permit.may_respond() {
            self.shared.with(|state| state.checker.withheld(slot));
            return Err("the outcome is unknown".into());
        }
        let line = format!("counts {count} in slot {slot}, term {term}");
        self.shared.record.say(&self.instance.id(), &line);
        self.shared.with(|state| {
            state
                .checker
                .acknowledged(slot, term, &self.instance, count)
        });
        Ok(())
    }

    /// Sleeps, and then waits while the process is frozen.
    async fn pause(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
        let host = Some(service_host(&self.instance.node));
        while self.shared.with(|state| state.frozen == host) {
            sleep(THAW_POLL).await;
        }
    }
}
