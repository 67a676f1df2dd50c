//! The list of served slots that an agent stores in Redis, and which slots keep their entries under a
//! new view.

use std::collections::{BTreeMap, BTreeSet};

use annulus_agent::NodeView;
use annulus_ring::{Availability, Epoch, Generation, Lookup, RangeSets, Slot, Step};

use super::{
    HEAD, holder_of,
    refill::LostSet,
    reset::{Reset, Succession},
};
use crate::server::Inspection;

const AGE_RADIX: u32 = 36;

pub(crate) type Fields = BTreeMap<String, String>;

/// A slot that the server serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Open {
    /// The oldest epoch that requests may carry.
    pub floor: u64,
    /// Whether the slot's writes also go to other servers.
    pub shared: bool,
}

impl Open {
    /// Parses a slot's field.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (floor, shared) = text.split_once(' ')?;
        Some(Self {
            floor: floor.parse().ok()?,
            shared: shared == "1",
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct State {
    /// The server's `run_id`.
    pub run: String,
    /// The server's `master_replid`. Released agents do not record it.
    pub replid: Option<String>,
    /// The ring and node, for messages and to detect a second agent.
    pub holder: String,
    /// The cluster, incarnation and hash. No entry survives a change of these.
    lineage: String,
    generation: u64,
    pub epoch: u64,
    pub session: u64,
    /// Every listed slot has been served without a purge since this epoch.
    pub opened: u64,
    /// How many restarts of the server the entries have survived. Each one changes the order of `SCAN`.
    pub reloads: u64,
    /// Whether slots that move from here to a single other server have lost their entries in this session.
    pub is_emptied: bool,
    /// The purged slots that the leader has yet to record for a refill.
    pub lost: Option<LostSet>,
    pub bits: u8,
    down: bool,
    converting: bool,
    pub slots: BTreeMap<Slot, Open>,
    /// A digit per slot: for how many epochs it has had its owner, up to the highest digit. Released agents do not
    /// record it.
    ages: String,
    pub reset: Option<Reset>,
}

/// Whether a slot moves from its only replica to another.
pub(crate) fn moves_alone(sets: &RangeSets<'_>) -> bool {
    matches!((sets.old, sets.new), ([old], [new]) if old != new)
}

/// The work needed for slots whose entries may be stale.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub purge: BTreeSet<Slot>,
    /// The slots to serve once their old entries are deleted.
    pub open: BTreeMap<Slot, Open>,
    /// The slots in `open` that accept entries copied from another server.
    pub copy: Vec<Slot>,
    /// The slots that start to move from here to a single other server, or to be refilled, and so need write tracking.
    pub track: Vec<Slot>,
    /// Whether incoming slots lose their entries, too late to accept copied ones again.
    pub spoils_copy: bool,
}

impl State {
    /// The state for `view`, with no slots served yet.
    pub(super) fn new(server: &Inspection, view: &NodeView, lookup: &Lookup) -> Self {
        let snapshot = lookup.snapshot();
        let member = view.own.and_then(|own| lookup.member(own));
        let incarnation = view.incarnation.map_or(0, |incarnation| incarnation.0);
        let layout = &snapshot.layout;
        let age = |slot| {
            let epochs = snapshot.epoch.0.saturating_sub(view.reign(slot).0);
            char::from_digit(epochs.min(u64::from(AGE_RADIX) - 1) as u32, AGE_RADIX)
        };
        Self {
            run: server.identity.run.clone(),
            replid: Some(server.identity.replid.clone()),
            holder: holder_of(view),
            lineage: format!(
                "{} {incarnation} {} {}",
                snapshot.cluster_id, layout.hash, layout.seed
            ),
            generation: snapshot.generation.0,
            epoch: snapshot.epoch.0,
            session: view.session().map_or(0, |session| session.0),
            opened: snapshot.epoch.0,
            reloads: 0,
            is_emptied: false,
            lost: None,
            bits: layout.slots.bits(),
            down: member.is_some_and(|member| member.availability == Availability::Down),
            converting: view.converting,
            slots: BTreeMap::new(),
            ages: layout.slots.slots().filter_map(age).collect(),
            reset: None,
        }
    }

    /// Whether entries that were valid under `earlier` can still be.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let same_role = earlier.replid.is_none() || earlier.replid == self.replid;
        same_role
            && (&self.run, &self.holder, &self.lineage, self.generation)
                == (
                    &earlier.run,
                    &earlier.holder,
                    &earlier.lineage,
                    earlier.generation,
                )
    }

    /// Moves this state into the generation of `next`, if the recoveries since `kept` have left its entries valid.
    pub(super) fn follow_recovery(&mut self, kept: Option<Generation>, next: &Self) {
        if kept.is_some_and(|kept| (kept.0..next.generation).contains(&self.generation)) {
            self.generation = next.generation;
        }
    }

    /// Why `earlier` is not continued, if it is not.
    pub(super) fn break_from(&self, earlier: &Self) -> Option<Succession<'static>> {
        if self.lineage != earlier.lineage || self.holder != earlier.holder {
            Some(Succession::VoidEverywhere(
                "the ring's hash or the node's identity changed",
            ))
        } else if self.generation != earlier.generation {
            Some(Succession::VoidEverywhere("the ring was recovered"))
        } else {
            (!self.continues(earlier)).then_some(Succession::Void("Redis may have been a replica"))
        }
    }

    /// Whether `key` is in a slot that this state serves.
    pub(super) fn serves(&self, lookup: &Lookup, key: &[u8]) -> bool {
        self.slots
            .contains_key(&Slot::of(lookup.hash(key), self.bits))
    }

    /// Whether both states belong to one cluster and map keys alike.
    pub(super) fn hashes_like(&self, other: &Self) -> bool {
        let without_incarnation = |state: &Self| {
            let mut words = state.lineage.split(' ').map(str::to_owned);
            (words.next(), Vec::from_iter(words.skip(1)))
        };
        without_incarnation(self) == without_incarnation(other)
    }

    /// Adds the slots that cannot have missed a write, and returns the work needed for the others.
    /// `first` means that the server is new to the ring, so it keeps its existing entries in the slots
    /// that it owns.
    pub(super) fn carry_over(
        &mut self,
        view: &NodeView,
        down_epoch: Option<Epoch>,
        earlier: Option<&Self>,
        first: bool,
    ) -> Plan {
        let mut plan = Plan::default();
        let Some(own) = view.own else { return plan };
        self.reloads = earlier.map_or(0, |previous| previous.reloads);
        self.is_emptied =
            earlier.is_some_and(|previous| previous.is_emptied && previous.session == self.session);
        for slot in (0..1 << self.bits).map(Slot) {
            let sets = view.sets(slot);
            if !sets.old.contains(&own) && !sets.new.contains(&own) {
                continue;
            }
            let (owns, incoming) = (sets.owner() == Some(own), !sets.old.contains(&own));
            let before = earlier.and_then(|earlier| {
                let parent = Slot(slot.0 >> self.bits.checked_sub(earlier.bits)?);
                Some((earlier, earlier.slots.get(&parent)?))
            });
            let intact = before.filter(|(earlier, _)| {
                // Writers skip a node that is down, except for the slots it owns.
                let since = down_epoch.filter(|_| !earlier.down);
                let owned_throughout =
                    owns && view.reign(slot) <= since.unwrap_or(Epoch(earlier.epoch));
                let skipped = (self.down || earlier.down) && !owned_throughout;
                let restaged = incoming && self.session != earlier.session;
                !skipped && !restaged
            });
            let mut open = Open {
                floor: view.last_change(slot).0,
                shared: incoming || sets.write_set().len() > 1,
            };
            let is_copying = |step| Step::Prepared < step && step < Step::Switched;
            plan.spoils_copy |= incoming && intact.is_none() && sets.step.is_some_and(is_copying);
            let is_leaving = !incoming && moves_alone(&sets) && sets.step > Some(Step::Prepared);
            self.is_emptied |= is_leaving && intact.is_none();
            if intact.is_some() || (first && owns) {
                open.floor = open.floor.max(intact.map_or(0, |(_, open)| open.floor));
                self.slots.insert(slot, open);
                // Only at the start of a transition, because a copy could undo an untracked write.
                let is_new = intact.is_some_and(|(earlier, _)| earlier.session != self.session);
                if is_new && owns && !incoming && moves_alone(&sets) {
                    plan.track.push(slot);
                }
            } else if self.down && !owns {
                // Purge now, to shorten the purge that writers will wait for when the node is back up.
                plan.purge.extend(before.map(|_| slot));
            } else {
                if open.shared {
                    open.floor = self.epoch;
                }
                plan.purge.insert(slot);
                plan.open.insert(slot, open);
                // Accept copied entries only if the slot is set up in the first step. Later, Redis may
                // have missed a client write, which a copied entry would then undo.
                if incoming && sets.step == Some(Step::Prepared) {
                    plan.copy.push(slot);
                }
            }
        }
        if let Some(earlier) = earlier.filter(|_| plan.open.is_empty()) {
            self.opened = earlier.opened;
        }
        plan
    }

    /// An epoch since which `slot` has had the same owner.
    pub(super) fn owned_since(&self, slot: Slot) -> u64 {
        let digit = self.ages.as_bytes().get(slot.index());
        let age = digit.and_then(|digit| char::from(*digit).to_digit(AGE_RADIX));
        self.epoch.saturating_sub(age.unwrap_or(0).into())
    }

    pub(super) fn encode(&self) -> Fields {
        let (down, converting) = (u8::from(self.down), u8::from(self.converting));
        let cluster_and_incarnation = Vec::from_iter(self.lineage.split(' ').take(2)).join(" ");
        let replid = self.replid.clone().unwrap_or_default();
        let head = format!(
            "{} {} {} {cluster_and_incarnation} {} {} {down} {converting}",
            self.run, replid, self.holder, self.generation, self.epoch
        );
        let header = [
            (HEAD, head),
            ("run", self.run.clone()),
            ("replid", replid),
            ("holder", self.holder.clone()),
            ("lineage", self.lineage.clone()),
            ("generation", self.generation.to_string()),
            ("epoch", self.epoch.to_string()),
            ("session", self.session.to_string()),
            ("opened", self.opened.to_string()),
            ("reloads", self.reloads.to_string()),
            ("ages", self.ages.clone()),
            ("emptied", u8::from(self.is_emptied).to_string()),
            ("bits", self.bits.to_string()),
            ("down", down.to_string()),
            ("converting", converting.to_string()),
        ];
        let slots = self.slots.iter().map(|(slot, open)| {
            (
                slot.0.to_string(),
                format!("{} {}", open.floor, u8::from(open.shared)),
            )
        });
        slots
            .chain(
                self.lost
                    .iter()
                    .map(|loss| ("lost".to_owned(), loss.encode())),
            )
            .chain(header.map(|(field, value)| (field.to_owned(), value)))
            .chain((self.reset.iter()).map(|reset| ("reset".to_owned(), reset.encode())))
            .collect()
    }

    /// Parses the fields of the Redis hash. `None` if the hash is absent or incomplete.
    pub(crate) fn decode(fields: &Fields) -> Option<Self> {
        let number = |field: &str| fields.get(field)?.parse::<u64>().ok();
        let slots = (fields.iter())
            .filter_map(|(field, value)| Some((Slot(field.parse().ok()?), Open::parse(value)?)));
        Some(Self {
            run: fields.get("run")?.clone(),
            replid: fields.get("replid").cloned(),
            holder: fields.get("holder")?.clone(),
            lineage: fields.get("lineage")?.clone(),
            generation: number("generation")?,
            epoch: number("epoch")?,
            session: number("session")?,
            opened: number("opened").or(number("epoch"))?,
            reloads: number("reloads").unwrap_or(0),
            ages: fields.get("ages").cloned().unwrap_or_default(),
            is_emptied: number("emptied") == Some(1),
            lost: fields.get("lost").and_then(|text| LostSet::decode(text)),
            bits: number("bits")?.try_into().ok()?,
            down: number("down")? == 1,
            converting: number("converting")? == 1,
            slots: slots.collect(),
            reset: fields.get("reset").and_then(|text| Reset::decode(text)),
        })
    }
}
