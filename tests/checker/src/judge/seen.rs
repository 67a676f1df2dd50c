//! Indexes a history by kind of observation.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use annulus_ring::{Epoch, Incarnation, NodeId, Slot};

use super::{
    history::History,
    observation::{
        Acked, Copied, Current, Kept, Listed, Meaning, Observation, Operation, Range, Request,
        Served, Shown, Watching,
    },
};

/// A history's observations, grouped by kind and in recording order.
#[derive(Debug, Default)]
pub(super) struct Seen<'a> {
    /// The reads and writes of each key.
    pub operations: BTreeMap<&'a str, Vec<&'a Operation>>,
    pub served: Vec<&'a Served>,
    pub requests: Vec<&'a Request>,
    pub listed: Vec<&'a Listed>,
    /// The watch events of each watcher.
    pub streams: BTreeMap<&'a str, Vec<Streamed<'a>>>,
    pub kept: Vec<&'a Kept>,
    pub acked: Vec<&'a Acked>,
    pub copied: Vec<&'a Copied>,
    pub meanings: MeaningsByEpoch<'a>,
}

/// One event on a watch stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Streamed<'a> {
    Watching(&'a Watching),
    Shown(&'a Shown),
    Current(&'a Current),
}

impl<'a> Seen<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let mut seen = Self::default();
        for observation in &history.observations {
            let mut streamed = |observer: &'a String, what| {
                seen.streams.entry(observer).or_default().push(what);
            };
            match observation {
                Observation::Operation(one) => {
                    seen.operations.entry(&one.key).or_default().push(one);
                }
                Observation::Served(one) => seen.served.push(one),
                Observation::Request(one) => seen.requests.push(one),
                Observation::Listed(one) => seen.listed.push(one),
                Observation::Watching(one) => streamed(&one.observer, Streamed::Watching(one)),
                Observation::Shown(one) => streamed(&one.observer, Streamed::Shown(one)),
                Observation::Current(one) => streamed(&one.observer, Streamed::Current(one)),
                Observation::Kept(one) => seen.kept.push(one),
                Observation::Meaning(one) => seen.meanings.learn(one),
                Observation::Acked(one) => seen.acked.push(one),
                Observation::Copied(one) => seen.copied.push(one),
            }
        }
        seen
    }

    /// Iterates over every epoch that a watcher received.
    pub(super) fn shown(&self) -> impl Iterator<Item = &'a Shown> {
        let all = self.streams.values().flatten();
        all.filter_map(|streamed| match streamed {
            Streamed::Shown(shown) => Some(*shown),
            Streamed::Watching(_) | Streamed::Current(_) => None,
        })
    }
}

/// The members and replica sets of each epoch that the history describes.
#[derive(Debug, Default)]
pub(super) struct MeaningsByEpoch<'a> {
    described: BTreeSet<Epoch>,
    members: BTreeMap<Epoch, &'a [(NodeId, Incarnation)]>,
    ranges: HashMap<Slot, BTreeMap<Epoch, &'a Range>>,
}

impl<'a> MeaningsByEpoch<'a> {
    fn learn(&mut self, meaning: &'a Meaning) {
        let epoch = meaning.epoch;
        self.described.insert(epoch);
        if let Some(members) = &meaning.members {
            self.members.insert(epoch, members);
        }
        for range in &meaning.ranges {
            self.ranges
                .entry(range.slot)
                .or_default()
                .insert(epoch, range);
        }
    }

    /// Returns a slot's replicas at `epoch`, or `None` if the history does not describe that epoch.
    pub(super) fn range(&self, epoch: Epoch, slot: Slot) -> Option<&'a Range> {
        let ranges = self
            .described
            .contains(&epoch)
            .then(|| self.ranges.get(&slot))??;
        let (_, range) = ranges.range(..=epoch).next_back()?;
        Some(*range)
    }

    /// Returns the members at `epoch`, or `None` if the history does not describe that epoch.
    pub(super) fn members(&self, epoch: Epoch) -> Option<&'a [(NodeId, Incarnation)]> {
        let _ = self.described.get(&epoch)?;
        let (_, members) = self.members.range(..=epoch).next_back()?;
        Some(*members)
    }
}
