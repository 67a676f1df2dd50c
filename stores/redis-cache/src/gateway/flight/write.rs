//! A write to a slot that several servers share. The owner runs the commands once, and the others get an
//! image of each key, or replay the commands.

mod handover;
mod replies;

use std::{sync::Arc, time::Duration};

use annulus_ring::{Handle, Lookup, Step};
use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::Semaphore;

use self::handover::Origin;
use super::{Clock, Flight, Op, carry::Carry, replay};
use crate::{
    client::{is_down, member},
    fence::{addressee, moves_alone},
    gateway::{
        backend::{Access, Command, Kind, Unit},
        image::Image,
        resp,
        steps::Steps,
    },
    request::MAX_ENTRY_BYTES,
};

const BUSY: &str =
    "its slot is moving, and too many large keys are being copied; write them less often";

/// How often replicas may ask for other images of one write. After that they drop the keys.
const MAX_REQUESTS: u8 = 5;
/// At rest, a replica keeps up with a large key only while that is cheap: its writes are replayed, and the dump that
/// each epoch needs is of a key up to this size, and comes within this time.
const CHEAP: (usize, Duration) = (16 << 20, Duration::from_secs(1));

#[derive(Debug)]
pub(super) struct Shared {
    /// The keys that the commands may write, each once, until the peers have their images.
    keys: Vec<Bytes>,
    /// Until the commands have run: for each key, whether they suit a replay. Empty if none do.
    replayable: Vec<bool>,
    /// Whether all of them did.
    is_replayable: bool,
    /// The size of the commands that write.
    written_bytes: usize,
    /// How often a replica has asked for other images.
    requests: u8,
    attempt: Attempt,
    /// The owner that has the write, once the commands have run.
    run: Option<Run>,
}

/// The steps under one snapshot.
#[derive(Debug)]
struct Attempt {
    lookup: Arc<Lookup>,
    owner: Handle,
    /// The other servers that are up, and have yet to accept the images.
    peers: SmallVec<Handle, 2>,
    is_exact: bool,
    /// How many keys the owner has merged ahead of the commands, because one call held no more.
    merged: usize,
    stage: Stage,
    /// The dumps that the stage's images lack, and that must arrive before it goes on.
    carry: Option<Carry>,
    /// When the peer first left a replay unfinished.
    waiting_since: Option<Duration>,
}

#[derive(Debug)]
enum Stage {
    /// Nothing is left of the attempt.
    Start,
    /// The former owner's images, which the owner must merge first.
    Peeked(Vec<Image>),
    /// The owner has merged some keys, and the others follow.
    Merged,
    /// The owner's images, for the peers. The flag says whether one of them was not ready.
    Stamped(Vec<Image>, bool),
    /// A server requires a newer snapshot.
    Outdated,
}

#[derive(Debug)]
struct Run {
    owner: String,
    generation: u64,
    epoch: u64,
    /// Whether a key has a version of its own, and so must not be dropped.
    is_exact: bool,
    /// The commands' first run, until their slot changes owner.
    origin: Option<Origin>,
    /// Whether `owner` has taken the slot over without the write, and has yet to run the commands.
    must_repeat: bool,
}

impl Attempt {
    fn new(lookup: &Arc<Lookup>, flight: &Flight, owner: Handle) -> Self {
        let sets = lookup.sets(flight.slot);
        let others = sets.write_set().into_iter();
        let peers = SmallVec::from_iter(
            others.filter(|handle| *handle != owner && !is_down(lookup, *handle)),
        );
        Self {
            lookup: lookup.clone(),
            owner,
            is_exact: moves_alone(&sets) && !peers.is_empty(),
            peers,
            merged: 0,
            stage: Stage::Start,
            carry: None,
            waiting_since: None,
        }
    }

    /// Leaves a stage whose images are of no further use.
    fn abandon(&mut self, stage: Stage) {
        (self.stage, self.carry) = (stage, None);
    }

    fn owner_name(&self) -> String {
        addressee(self.lookup.snapshot(), member(&self.lookup, self.owner))
    }
}

impl Shared {
    pub(super) fn has_run(&self) -> bool {
        self.run.is_some()
    }

    pub(super) fn is_fresh(&self) -> bool {
        !self.has_run() && matches!(self.attempt.stage, Stage::Start)
    }

    /// Takes note of a step that did not run.
    pub(super) fn note_refusal(&mut self, is_stale: bool) {
        match &mut self.attempt.stage {
            Stage::Stamped(..) if is_stale => self.attempt.abandon(Stage::Outdated),
            Stage::Stamped(_, is_refused) => *is_refused = true,
            Stage::Outdated => {}
            _ => self.attempt.abandon(Stage::Start),
        }
    }

    /// Whether a peer that has yet to accept the images no longer needs them under `lookup`.
    fn has_lost_peer(&self, lookup: &Lookup) -> bool {
        let writers = lookup.sets(lookup.slot(&self.keys[0])).write_set();
        (self.attempt.peers.iter()).any(|peer| !writers.contains(peer) || is_down(lookup, *peer))
    }

    fn steps<'a>(&'a self, flight: &Flight) -> Steps<'a> {
        // A replica's image may cost about as much as the write did.
        let earned = match self.attempt.is_exact {
            true => 0,
            false => MAX_ENTRY_BYTES.min(2 * self.written_bytes),
        };
        Steps {
            lookup: &self.attempt.lookup,
            slot: flight.slot,
            is_exact: self.attempt.is_exact,
            keys: &self.keys,
            max_image_bytes: flight.max_image_bytes.max(earned),
            min_replay_bytes: flight.min_replay_bytes,
        }
    }

    /// Gives up a dump that replicas wait for, unless the slot is in a transition. Returns whether it did.
    fn settle_at_rest(&mut self, flight: &Flight) -> bool {
        let is_at_rest = self.attempt.lookup.sets(flight.slot).step.is_none();
        if is_at_rest {
            (self.requests, self.attempt.carry) = (MAX_REQUESTS, None);
        }
        is_at_rest
    }

    /// Whether replicas may be getting a dump above the usual limit.
    fn sends_large_dump(&self, flight: &Flight) -> bool {
        let attempt = &self.attempt;
        let has_earned = self.steps(flight).max_image_bytes > flight.max_image_bytes;
        !attempt.is_exact
            && matches!(attempt.stage, Stage::Stamped(..))
            && (has_earned || attempt.carry.is_some())
    }

    fn is_costly(&self, images: &[Image], clock: Clock) -> bool {
        let is_huge = |image: &Image| image.missing_bytes() > Some(CHEAP.0);
        !self.is_replayable || clock.elapsed >= CHEAP.1 || images.iter().any(is_huge)
    }

    /// The steps for the keys that the owner has yet to merge.
    fn unmerged<'a>(&'a self, flight: &Flight) -> Steps<'a> {
        let keys = &self.keys[self.attempt.merged..];
        Steps {
            keys,
            ..self.steps(flight)
        }
    }

    /// Whether the former owner has further images than `images`.
    fn has_more(&self, images: &[Image]) -> bool {
        self.attempt.merged + images.len() < self.keys.len()
    }

    fn unit(&self, flight: &Flight, node: Handle, access: Access, step: Command) -> Unit {
        let mut unit = Unit::new(self.attempt.lookup.clone(), node, flight.slot, access);
        unit.keys = self.keys.len();
        unit.commands.push(step);
        unit
    }

    /// The images whose exact deadlines must be read before any other step.
    fn rounded(&mut self) -> Vec<(&Bytes, &mut Image)> {
        let (first, images) = match &mut self.attempt.stage {
            Stage::Peeked(images) => (self.attempt.merged, images),
            Stage::Stamped(images, _) => (0, images),
            _ => return Vec::new(),
        };
        let fetched = self.attempt.carry.as_mut().and_then(Carry::fetched);
        let all = self.keys[first..].iter().zip(images).chain(fetched);
        all.filter(|(_, image)| image.is_rounded).collect()
    }

    /// Reads the deadlines of [`Self::rounded`] outside the script.
    fn deadline_unit(&mut self, flight: &Flight) -> Option<Unit> {
        let read =
            |key: &[u8]| Command::new(resp::strings(&[&b"PEXPIRETIME"[..], key]), Kind::Read);
        let commands = SmallVec::from_iter(self.rounded().iter().map(|(key, _)| read(key)));
        let sender = match self.attempt.stage {
            Stage::Peeked(_) => self.attempt.peers[0],
            _ => self.attempt.owner,
        };
        (!commands.is_empty()).then(|| Unit {
            commands,
            ..Unit::new(
                self.attempt.lookup.clone(),
                sender,
                flight.slot,
                Access::Fetch,
            )
        })
    }

    /// The first unit of an attempt. After a change of owner, the former one may hold writes whose images
    /// are still on their way.
    fn first_unit(&self, flight: &Flight, ops: &[Op]) -> Unit {
        if self.has_new_owner() {
            return self.takeover_unit(flight);
        }
        let step = self.attempt.lookup.sets(flight.slot).step;
        match self.attempt.is_exact && step >= Some(Step::Switched) {
            true => self.unit(
                flight,
                self.attempt.peers[0],
                Access::Peek,
                self.unmerged(flight).peek(),
            ),
            false => self.owner_unit(flight, ops, None),
        }
    }

    /// The owner's commands. If it has their write already, this only takes new images.
    fn owner_unit(&self, flight: &Flight, ops: &[Op], peeked: Option<&[Image]>) -> Unit {
        let (attempt, steps) = (&self.attempt, self.steps(flight));
        let sets = attempt.lookup.sets(flight.slot);
        // Over several epochs, the slot may have left its owner and returned. Only the fence can tell.
        let run = self.run.as_ref();
        let (generation, epoch) = (attempt.lookup.snapshot().generation, attempt.lookup.epoch());
        let owned_since = run
            .filter(|run| run.generation == generation.0 && epoch.0 > run.epoch + 1)
            .map(|run| run.epoch);
        let may_lead = sets.old.len() > 1 && owned_since.is_none();
        let mut unit = flight.unit(
            &attempt.lookup,
            attempt.owner,
            Access::Stamp { may_lead },
            ops,
        );
        unit.peers.clone_from(&attempt.peers);
        if let Some(run) = &self.run {
            unit.kept_since = run.is_exact.then_some(run.epoch);
            unit.owned_since = owned_since;
            if run.must_repeat {
                unit.live()
                    .for_each(|command| command.superseded = command.reply.take());
            } else {
                unit.commands.clear();
                unit.is_atomic = false;
            }
        }
        if sets.write_set().len() == 1 {
            // A stamp would put the keys under the rule per slot for the next transition.
            unit.access = Access::Write;
            return unit;
        }
        unit.versioned.clone_from(&self.keys);
        let merge = peeked.map(|images| self.unmerged(flight).merge(images));
        let begin = (!self.replayable.is_empty()).then(|| steps.begin());
        unit.commands.splice(..0, merge.into_iter().chain(begin));
        unit.commands
            .push(steps.stamp(!attempt.peers.is_empty(), &self.replayable));
        unit
    }
}

impl Flight {
    pub(super) fn begin_write(
        &mut self,
        lookup: &Arc<Lookup>,
        ops: &[Op],
        send: &mut dyn FnMut(Unit),
    ) {
        let writes = self.write_ops(ops);
        let mut keys = Vec::from_iter(writes.iter().flat_map(|op| op.keys.iter().cloned()));
        keys.sort_unstable();
        keys.dedup();
        let attempt = Attempt::new(lookup, self, lookup.read_list(self.slot)[0]);
        let replayable = match attempt.peers.is_empty() {
            true => Vec::new(),
            false => replay::candidates(&keys, &writes),
        };
        let shared = Shared {
            keys,
            is_replayable: !replayable.is_empty() && !replayable.contains(&false),
            replayable,
            written_bytes: writes.iter().map(|op| op.command.bytes.len()).sum(),
            requests: 0,
            attempt,
            run: None,
        };
        send(shared.first_unit(self, ops));
        self.shared = Some(shared.into());
    }

    pub(super) fn continue_write(
        &mut self,
        lookup: &Arc<Lookup>,
        ops: &mut [Op],
        clock: Clock,
        send: &mut dyn FnMut(Unit),
    ) {
        let Some(mut shared) = self.shared.take() else {
            return;
        };
        let is_newer = lookup.epoch() != shared.attempt.lookup.epoch();
        if matches!(shared.attempt.stage, Stage::Stamped(_, true)) && shared.has_lost_peer(lookup) {
            shared.attempt.abandon(Stage::Start);
        }
        // A replica closes the connection if a dump exceeds its request limit.
        if self.losses > 1 && shared.sends_large_dump(self) {
            (shared.requests, shared.written_bytes) = (MAX_REQUESTS, 0);
            shared.attempt.abandon(Stage::Start);
        }
        if let Stage::Stamped(images, _) = &mut shared.attempt.stage
            && shared.requests >= MAX_REQUESTS
        {
            images.iter_mut().for_each(Image::settle);
        }
        if let Some(unit) = shared.deadline_unit(self) {
            self.shared = Some(shared);
            return send(unit);
        }
        if let Some(carry) = &shared.attempt.carry {
            let (node, access, step) = carry.step(&shared.steps(self));
            let unit = shared.unit(self, node, access, step);
            self.shared = Some(shared);
            return send(Unit { keys: 0, ..unit });
        }
        match &shared.attempt.stage {
            Stage::Peeked(images) if shared.has_more(images) => {
                let (access, merge) = (
                    Access::Stamp { may_lead: false },
                    shared.unmerged(self).merge(images),
                );
                send(shared.unit(self, shared.attempt.owner, access, merge));
            }
            Stage::Merged => send(shared.first_unit(self, ops)),
            Stage::Peeked(images) => send(shared.owner_unit(self, ops, Some(images))),
            Stage::Stamped(images, _) => {
                let store = (shared.steps(self)).store(images, shared.is_costly(images, clock));
                for peer in &shared.attempt.peers {
                    send(shared.unit(self, *peer, Access::Store, store.clone()));
                }
            }
            Stage::Outdated if !is_newer && clock.elapsed < clock.timeout => {
                (self.waits, self.is_stale) = (true, true);
            }
            Stage::Outdated if !is_newer => {
                self.give_up(
                    ops,
                    "a server requires a newer snapshot, and none arrived".into(),
                );
            }
            _ => match self.resume(&shared, lookup) {
                Some(attempt) => {
                    shared.attempt = attempt;
                    send(shared.first_unit(self, ops));
                }
                None => self.give_up(ops, "its slot changed owner meanwhile".into()),
            },
        }
        self.shared = Some(shared);
    }

    /// The attempt that completes commands which have run, unless their outcome can no longer be known.
    fn resume(&self, shared: &Shared, lookup: &Arc<Lookup>) -> Option<Attempt> {
        let run = shared.run.as_ref()?;
        let is_same_slot = shared.keys.iter().all(|key| lookup.slot(key) == self.slot);
        let owner = is_same_slot.then(|| lookup.read_list(self.slot).first())??;
        let attempt = Attempt::new(lookup, self, *owner);
        let is_same_owner = run.owner == attempt.owner_name();
        let can_resume = match lookup.snapshot().generation.0 == run.generation {
            true => is_same_owner || !run.is_exact,
            // A recovery may have kept the entries, so the peers still need the owner's images.
            false => is_same_owner && !run.is_exact,
        };
        can_resume.then_some(attempt)
    }

    /// Takes what the next step needs of `memory`. Returns whether [`Self::next`] may be called.
    pub(crate) fn reserve(
        &mut self,
        memory: &Arc<Semaphore>,
        ops: &mut [Op],
        clock: Clock,
    ) -> bool {
        let carry = self
            .shared
            .as_mut()
            .and_then(|shared| shared.attempt.carry.as_mut());
        if carry.is_none_or(|carry| carry.reserve(memory)) {
            return true;
        }
        self.waits = true;
        if clock.elapsed >= clock.timeout
            && let Some(mut shared) = self.shared.take()
        {
            let goes_on = shared.settle_at_rest(self);
            self.shared = Some(shared);
            if !goes_on {
                self.end(ops, BUSY.to_owned());
            }
        }
        false
    }

    /// Ends a write that cannot go on.
    fn end(&mut self, ops: &mut [Op], reason: String) {
        match self.shared.as_ref().is_some_and(|shared| shared.has_run()) {
            true => self.give_up(ops, reason),
            false => self.fail(ops, reason, false),
        }
    }

    fn write_ops<'a>(&self, ops: &'a [Op]) -> Vec<&'a Op> {
        let all = self.ops.iter().map(|at| &ops[*at]);
        all.filter(|op| op.command.writes()).collect()
    }
}
