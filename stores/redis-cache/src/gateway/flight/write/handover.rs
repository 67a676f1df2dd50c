//! Completes a write whose slot changed owner before every replica had its images.
//!
//! The new owner's fence refuses the former owner's images, so the new owner has the write now or never will. If it
//! has the write, it sends its own images. Otherwise it runs the commands, and its images replace the first run's
//! effect wherever that has arrived.

use std::{cmp::Ordering, sync::Arc};

use annulus_ring::{Handle, Lookup, Slot, Step};
use bytes::Bytes;
use smallvec::SmallVec;

use super::{Attempt, Run, Shared, Stage};
use crate::{
    fence::{TAKEOVERS_KEY, Takeover},
    gateway::{
        backend::{Access, Command, Kind, Unit},
        flight::Flight,
        resp,
    },
};

const UNDECIDED: &str = "it has taken the slot over, and cannot tell whether it has the write";

/// The first run of a write's commands.
#[derive(Debug)]
pub(super) struct Origin {
    pub lookup: Arc<Lookup>,
    /// Every later image from this owner with at least this version includes the write.
    pub version: u64,
    /// Whether the owner's agent is known to end the bulk copy with the copying step. Released ones go on until the joint step.
    pub ends_copy_early: bool,
    /// Whether the commands ran outside a transaction, so that an image with a lower version may include them too.
    pub is_interleaved: bool,
    /// The number of written keys, including those that every peer has accepted since.
    pub key_count: usize,
    /// The peers that have accepted the images of all keys.
    pub holders: SmallVec<Handle, 2>,
}

impl Origin {
    /// Whether the attempt's owner had the write when it took the slot over. `None` if it had a part, or if that is
    /// unknown. The former owner is known to have kept the slot until the epoch `kept_until`.
    fn has_reached(
        &self,
        (attempt, slot): (&Attempt, Slot),
        keys: &[Bytes],
        kept_until: u64,
        takeover: &Takeover<'_>,
    ) -> Option<bool> {
        let (owner, epoch) = (attempt.owner, self.lookup.epoch().0);
        // A third owner may have passed the write on, or replaced it.
        if takeover.written_in > kept_until {
            return None;
        }
        // Only another transition could have emptied and refilled the server meanwhile.
        let transition = |lookup: &Lookup| {
            lookup
                .snapshot()
                .transition
                .as_ref()
                .map(|transition| transition.id)
        };
        // That takes over two epochs, which suffice to end a refill and hand the slot over.
        let is_copied = self.lookup.sets(slot).step >= Some(Step::CatchingUp);
        let has_stayed = takeover.floor <= epoch
            || (is_copied && takeover.term <= epoch + 2)
            || transition(&self.lookup).is_some_and(|id| transition(&attempt.lookup) == Some(id));
        if takeover.floor > kept_until && !has_stayed {
            return None;
        }
        let has = |key: &Bytes| match takeover.written_in.cmp(&epoch) {
            Ordering::Less => Some(false),
            Ordering::Equal => takeover.has(key, self.version),
            // The record has forgotten the write's own epoch.
            Ordering::Greater => takeover.has(key, self.version).filter(|has| *has),
        };
        if self.holders.contains(&owner) || keys.iter().all(|key| has(key) == Some(true)) {
            return Some(true);
        }
        // The agents' bulk copy brings a key without a version.
        let sets = self.lookup.sets(slot);
        let copy_end = match self.ends_copy_early {
            true => Step::CatchingUp,
            false => Step::Joint,
        };
        let may_be_copied =
            !has_stayed || (!sets.old.contains(&owner) && sets.step < Some(copy_end));
        let lacks_all =
            keys.len() == self.key_count && keys.iter().all(|key| has(key) == Some(false));
        (lacks_all && !may_be_copied && !self.is_interleaved).then_some(false)
    }
}

impl Shared {
    /// Whether the commands have run on another owner than the attempt's.
    pub(super) fn has_new_owner(&self) -> bool {
        let is_other = |run: &Run| run.owner != self.attempt.owner_name();
        self.run.as_ref().is_some_and(is_other)
    }

    /// Reads the new owner's [`Takeover`], once its fence has the attempt's epoch.
    pub(super) fn takeover_unit(&self, flight: &Flight) -> Unit {
        let read = resp::strings(&["HGET", TAKEOVERS_KEY, &flight.slot.0.to_string()]);
        let read = Command::new(read, Kind::Read);
        Unit {
            keys: 0,
            ..self.unit(flight, self.attempt.owner, Access::Peek, read)
        }
    }

    /// Takes the reply to [`Self::takeover_unit`], and makes the write the new owner's.
    pub(super) fn follow_takeover(&mut self, reply: &Bytes) -> Result<(), String> {
        let (attempt, run) = (&mut self.attempt, self.run.as_mut().ok_or(UNDECIDED)?);
        let place = (&*attempt, attempt.lookup.slot(&self.keys[0]));
        let text: String = resp::decode(reply).ok_or(UNDECIDED)?;
        let takeover = Takeover::parse(&text).filter(|takeover| takeover.term > run.epoch);
        // After a second change of owner, the write could have arrived from either former one.
        let (origin, takeover) = run.origin.take().zip(takeover).ok_or(UNDECIDED)?;
        let has_write = origin.has_reached(place, &self.keys, run.epoch, &takeover);
        run.must_repeat = !has_write.ok_or(UNDECIDED)?;
        // The next step requires that the owner has kept the slot since then.
        (run.owner, run.epoch) = (attempt.owner_name(), takeover.term);
        attempt.stage = Stage::Start;
        Ok(())
    }
}
