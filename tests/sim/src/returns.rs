//! A slot changes its owner several times, while former owners return only briefly. Checks that a value
//! that was read stays (NO-LOST-WRITE).
//!
//! A simulated replica repairs itself within milliseconds, so random faults almost never leave divergent
//! records in place for a whole term. Here a node is *muted* instead: it stores writes and supplies tails,
//! but cannot call its peers. The leader avoids a muted successor, which lets each [`Term`] choose the next owner.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use annulus_kv::{KvClient, KvClientConfig};
use annulus_ring::Slot;
use futures::future::join_all;

use crate::{
    admin::AdminRequest,
    availability::names,
    contained::{Run, order, run_for},
    faults::{Fault, Schedule},
    judge::{Act, Value, judge},
    layouts::Layouts,
    load::ClientPlan,
    net,
    record::Record,
    run::{describe_panic, recover, until},
    world::World,
};

/// The name of this scenario in the coverage statistics.
pub const KIND: &str = "brief returns across terms";
const TERMS: usize = 4;
const DOWN_TIME: Duration = Duration::from_secs(2);
/// Long enough for a node to start and reach its peers, or to catch up. Shorter than the down time.
const MOMENT: Duration = Duration::from_millis(700);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
/// Longer than the hold-down of a node that keeps failing.
const WITHIN: Duration = Duration::from_secs(150);

/// What happens in one ownership term. Of the owner's two peers, the *follower* runs and the other is absent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Term {
    /// Whether the follower catches up with the owner.
    pub catches_up: bool,
    /// Whether the absent node returns, stores the term's writes, and dies before it is repaired.
    pub has_brief_return: bool,
    /// Whether the owner dies with writes that no other node has, some of them to the same keys in each term.
    pub strands_writes: bool,
    /// Whether the absent node becomes the next owner, instead of the follower.
    pub passes_to_absent: bool,
}

#[derive(Clone, Copy, Debug)]
enum Request {
    /// Writes a new key to each slot that the first owner had.
    Write,
    /// The same, and also writes each slot's first key again.
    Overwrite,
    /// Reads every key, and repeats that until all reads succeed.
    Read,
}

/// The client's next request. The client clears it when it is done.
type Mailbox = Rc<RefCell<Option<Request>>>;

/// Runs the terms that a seed draws, on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let mut random = fastrand::Rng::with_seed(seed ^ 0x7e75);
    let mut is_likely = || random.u8(..3) > 0;
    let terms = [(); TERMS].map(|()| Term {
        catches_up: is_likely(),
        has_brief_return: is_likely(),
        strands_writes: is_likely(),
        passes_to_absent: is_likely(),
    });
    run_terms(seed, &terms, record)
}

/// Runs these terms on this thread.
#[must_use]
pub fn run_terms(seed: u64, terms: &[Term], record: Record) -> Run {
    let mut world = World::new(seed, record);
    world.add_server();
    (0..3).for_each(|_| world.add_node());
    world
        .shared
        .with(|state| (state.stop_changes, state.incident) = (true, true));
    world.add_operator(3, Layouts::default());
    let mailbox = Mailbox::default();
    let requests = Rc::clone(&mailbox);
    world.add_program(move |plan| serve_requests(plan, Rc::clone(&requests)));
    let mut driver = Driver {
        world,
        mailbox,
        random: fastrand::Rng::with_seed(seed),
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| driver.play(seed, terms)));
    let broken = outcome.map_or_else(|panic| Some(describe_panic(&*panic)), Result::err);
    let verdict = judge(&driver.world.seen.so_far());
    let judged = verdict.violations.first().map(ToString::to_string);
    Run {
        seed,
        drawn: BTreeSet::from([KIND]),
        lasted: driver.world.sim.elapsed(),
        broken: judged.or(broken),
        record: driver.world.record.all(),
    }
}

struct Driver<'w> {
    world: World<'w>,
    mailbox: Mailbox,
    random: fastrand::Rng,
}

impl Driver<'_> {
    fn play(&mut self, seed: u64, terms: &[Term]) -> Result<(), String> {
        until(&mut self.world, WITHIN, "ring bootstrap", |world| {
            world.shared.with(|state| state.bootstrapped)
        })?;
        order(&mut self.world, AdminRequest::DownAfter(DOWN_TIME))?;
        self.request(Request::Write)?;
        let (mut owner, mut follower, mut absent) = ("n1", "n2", "n3");
        self.kill(absent);
        for term in terms {
            self.world
                .say(&format!("TERM of {owner}, without {absent}: {term:?}"));
            self.play_term(*term, owner, follower, absent)?;
            if term.passes_to_absent {
                (follower, absent) = (absent, follower);
            }
            (owner, follower, absent) = (follower, absent, owner);
            self.mute(follower, true);
            self.request(Request::Read)?;
        }
        self.start(absent);
        self.mute(follower, false);
        recover(&mut self.world, &mut Schedule::new(seed))
    }

    /// Ends with the owner dead, and with its peers running and unmuted.
    fn play_term(
        &mut self,
        term: Term,
        owner: &str,
        follower: &str,
        absent: &str,
    ) -> Result<(), String> {
        if term.catches_up {
            self.mute(follower, false);
            self.request(Request::Write)?;
            run_for(&mut self.world, MOMENT)?;
        }
        if term.has_brief_return {
            self.mute(absent, true);
            self.start(absent);
            run_for(&mut self.world, MOMENT)?;
            self.request(Request::Write)?;
            run_for(&mut self.world, MOMENT)?;
            self.kill(absent);
        }
        if term.strands_writes {
            self.mute(owner, true);
            self.request(Request::Overwrite)?;
        }
        self.kill(owner);
        [owner, follower, absent]
            .iter()
            .for_each(|node| self.mute(node, false));
        // A node that starts takes no part in a failover until a peer has answered it.
        self.start(absent);
        run_for(&mut self.world, MOMENT)
    }

    fn request(&mut self, request: Request) -> Result<(), String> {
        self.mailbox.replace(Some(request));
        let what = format!("{request:?}");
        until(&mut self.world, WITHIN, &what, |_| {
            self.mailbox.borrow().is_none()
        })
    }

    fn kill(&mut self, node: &str) {
        self.set(&Fault::Killed(node.to_owned()), true);
    }

    fn start(&mut self, node: &str) {
        self.set(&Fault::Killed(node.to_owned()), false);
    }

    fn mute(&mut self, node: &str, is_muted: bool) {
        self.set(&Fault::NoOutbound(node.to_owned()), is_muted);
    }

    fn set(&mut self, fault: &Fault, is_active: bool) {
        if is_active {
            self.world.say(&format!("FAULT {fault}"));
            self.world.begin(fault, &mut self.random);
        } else {
            self.world.say(&format!("ENDED {fault}"));
            self.world.end(fault, &mut self.random);
        }
    }
}

async fn serve_requests(plan: ClientPlan, mailbox: Mailbox) -> turmoil::Result {
    let config = KvClientConfig {
        deadline: REQUEST_TIMEOUT,
        dial: net::client_dial(),
        ..KvClientConfig::default()
    };
    let kv = KvClient::with_config(plan.watch()?, config);
    let (mut slots, mut keys) = (Vec::<Slot>::new(), Vec::<String>::new());
    loop {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (Some(request), Some(ring)) = (*mailbox.borrow(), kv.ring().current()) else {
            continue;
        };
        if slots.is_empty() {
            let snapshot = ring.snapshot();
            let is_first = |slot: &Slot| {
                let replicas = names(snapshot, snapshot.sets(*slot).read_set());
                replicas.first().is_some_and(|owner| owner == "n1")
            };
            slots.extend(snapshot.layout.slots.slots().filter(is_first).take(2));
            continue;
        }
        let is_done = match request {
            Request::Write | Request::Overwrite => {
                let number = keys.len();
                keys.extend(slots.iter().filter_map(|slot| {
                    let mut keys = (0..u32::MAX).map(|salt| format!("term-{number}-{salt}"));
                    keys.find(|key| ring.slot(key.as_bytes()) == *slot)
                }));
                let put = Act::Put(Value(number as u64));
                let repeated = match request {
                    Request::Overwrite => &keys[..slots.len()],
                    _ => &[],
                };
                let written = repeated.iter().chain(&keys[number..]);
                join_all(written.map(|key| plan.operate(&kv, key.clone(), put))).await;
                plan.shared.with(|state| state.canaries.clone_from(&keys));
                true
            }
            Request::Read => {
                let reads = keys
                    .iter()
                    .map(|key| plan.operate(&kv, key.clone(), Act::Get));
                !join_all(reads).await.contains(&false)
            }
        };
        if is_done {
            mailbox.take();
        }
    }
}
