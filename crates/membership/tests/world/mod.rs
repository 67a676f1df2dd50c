//! The cluster without I/O that every membership test runs on: two servers, a leader and a clock.
//!
//! A [`Suite`] adds the data nodes and the invariants that its tests need.

use std::ops::{Deref, DerefMut};

use annulus_membership::{
    Command, Effect, Entry, Outcome, Rejection, Reports, RequestId, RingCommand, State, next_step,
    tick_due,
};
use annulus_ring::{ClusterId, FeatureLevel, RingName};

/// The number of entries between full comparisons of the two servers' states.
const TWIN_CHECK_INTERVAL: u64 = 32;

/// The part of a [`World`] that depends on what is tested. The world dereferences to it.
pub trait Suite: Sized {
    /// The simulated data nodes.
    type Nodes: Default;

    /// Checks an entry that `world.state` has applied and `world.twin` has not.
    fn after_entry(world: &mut World<Self>, entry: &Entry, effect: &Effect);

    /// Checks what the leader is about to propose.
    fn check_proposal(_world: &mut World<Self>, _command: Option<&RingCommand>) {}

    /// Reports a violated invariant.
    fn violated(&mut self, invariant: &'static str, what: String) {
        panic!("{invariant}: {what}");
    }
}

#[derive(Clone)]
pub struct World<S: Suite> {
    pub ring: RingName,
    pub state: State,
    /// A second server. It supplies the state before each entry, then applies the entry and must be equal.
    pub twin: State,
    pub reports: Reports,
    pub now_ms: u64,
    pub nodes: S::Nodes,
    pub suite: S,
    ticked_ms: u64,
    last_id: u128,
    entries: u64,
}

impl<S: Suite> Deref for World<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.suite
    }
}

impl<S: Suite> DerefMut for World<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.suite
    }
}

impl<S: Suite> World<S> {
    /// A world whose servers have applied no entry.
    pub fn empty(suite: S) -> Self {
        Self {
            ring: RingName::new("test").unwrap(),
            state: State::new(),
            twin: State::new(),
            reports: Reports::default(),
            now_ms: 0,
            nodes: S::Nodes::default(),
            suite,
            ticked_ms: 0,
            last_id: 1,
            entries: 0,
        }
    }

    /// A cluster at `level`, without a ring.
    pub fn cluster(suite: S, level: FeatureLevel) -> Self {
        let mut world = Self::empty(suite);
        let cluster_id = ClusterId(7);
        world.apply(None, Command::Init { cluster_id });
        world.apply(None, Command::RaiseLevel { level });
        assert_eq!(world.state.feature_level, level);
        world
    }

    pub fn fresh_id(&mut self) -> u128 {
        self.last_id += 1;
        self.last_id
    }

    pub fn fail(&mut self, invariant: &'static str, what: String) {
        self.suite.violated(invariant, what);
    }

    /// Applies one entry, checks the invariants, and then applies the entry to the second server.
    pub fn apply(&mut self, request_id: Option<RequestId>, command: Command) -> Outcome {
        let entry = Entry {
            wall_ms: self.now_ms,
            request_id,
            command,
        };
        let effect = apply_to(&mut self.state, &entry);
        S::after_entry(self, &entry, &effect);
        let followed = apply_to(&mut self.twin, &entry);
        if followed != effect {
            let what = format!("{followed:?} on one server, {effect:?} on the other");
            self.fail("REPLICAS-EQUAL", what);
        }
        self.entries += 1;
        if self.entries.is_multiple_of(TWIN_CHECK_INTERVAL) {
            self.compare_twins();
        }
        effect.outcome
    }

    pub fn on_ring(&self, command: RingCommand) -> Command {
        Command::Ring {
            ring: self.ring.clone(),
            command,
        }
    }

    /// Applies a command without a request ID, as the leader does with its own.
    pub fn propose(&mut self, command: RingCommand) -> Result<(), Rejection> {
        match self.apply(None, self.on_ring(command)) {
            Outcome::Applied(_) => Ok(()),
            Outcome::Rejected(rejection) => Err(rejection),
        }
    }

    pub fn tick(&mut self, elapsed_ms: u64) -> Outcome {
        self.ticked_ms = self.now_ms;
        self.apply(None, Command::Tick { elapsed_ms })
    }

    /// What a leader does first. Earlier entries stand for the log of an old release.
    pub fn raise_to_floor(&mut self) {
        let level = FeatureLevel::FLOOR;
        if self.state.cluster_id.is_some() && self.state.feature_level < level {
            self.apply(None, Command::RaiseLevel { level });
        }
    }

    /// The command that the leader would propose now.
    pub fn next_step(&mut self) -> Option<RingCommand> {
        self.raise_to_floor();
        next_step(&self.state, &self.ring, &mut self.reports, self.now_ms)
    }

    /// Commits the command that the leader would propose now, and returns it.
    pub fn leader_acts(&mut self) -> Option<RingCommand> {
        let since_ms = self.now_ms.saturating_sub(self.ticked_ms);
        if let Some(Command::Tick { elapsed_ms }) = tick_due(&self.state, since_ms)
            && let Outcome::Rejected(why) = self.tick(elapsed_ms)
        {
            self.fail("DUE-IS-LEGAL", format!("a tick was refused: {why}"));
        }
        let command = self.next_step();
        S::check_proposal(self, command.as_ref());
        let command = command?;
        if let Err(why) = self.propose(command.clone()) {
            self.fail("DUE-IS-LEGAL", format!("{command:?} was refused: {why}"));
        }
        Some(command)
    }

    /// Edits every server's state directly, to reach a state that would take too many entries.
    pub fn prepare(&mut self, change: impl Fn(&mut State)) {
        change(&mut self.state);
        change(&mut self.twin);
    }

    pub fn compare_twins(&mut self) {
        if self.state != self.twin {
            self.fail("REPLICAS-EQUAL", "the states differ".to_owned());
        }
    }

    /// Restarts the second server from its log snapshot, which must lose nothing.
    pub fn restart_twin(&mut self) {
        let bytes = serde_json::to_vec(&self.twin).unwrap();
        self.twin = serde_json::from_slice(&bytes).unwrap();
        if serde_json::to_vec(&self.state).unwrap() != bytes {
            self.fail("REPLICAS-EQUAL", "the serde forms differ".to_owned());
        }
        let cache = annulus_membership::HashCache::Reuse;
        if self.state.hash(cache) != self.twin.hash(cache) {
            self.fail("REPLICAS-EQUAL", "the state hashes differ".to_owned());
        }
        self.compare_twins();
    }
}

/// Applies an entry on one server.
pub fn apply_to(state: &mut State, entry: &Entry) -> Effect {
    let effect = state.apply(entry);
    if let Some(ring) = &effect.published {
        publish(state, ring);
    }
    effect
}

/// Computes and stores a stand-in checksum for a newly published epoch.
pub fn publish(state: &mut State, name: &RingName) {
    let ring = &state.rings[name];
    let mut checksum = ring.previous_checksum;
    checksum.0[..8].copy_from_slice(&ring.epoch.0.to_be_bytes());
    checksum.0[8] = checksum.0[8].wrapping_add(1);
    state.note_checksum(name, checksum);
}

/// Asserts that a result is this variant of `Rejection`, whatever its fields.
#[macro_export]
macro_rules! assert_rejected {
    ($result:expr, $variant:ident) => {
        match $result {
            Err(annulus_membership::Rejection::$variant { .. }) => {}
            other => panic!("expected {}, got {other:?}", stringify!($variant)),
        }
    };
}
