//! Maintains the *fence*: a hash in Redis that lists the slots served there and the oldest epoch that
//! each accepts. A Lua script checks every request against it. See `docs/internals/redis.md`.

use self::edits::{COPY, Edits, FENCE, TAKEOVERS};
use std::{cell::Cell, io, path::Path, time::Instant};

use annulus_agent::NodeView;
use annulus_proto::v1::LostSlots;
use annulus_ring::{Epoch, Generation, Member, Slot, Snapshot, Step};
use redis::{FromRedisValue as _, Value, cmd};
use tracing::{debug, info, warn};

use self::{
    gaps::{DROPPED, GAPS, Gaps, LACKING},
    marker::{Marker, Place},
    reload::Reload,
    reset::{Reset, Succession},
};
pub(crate) use self::{
    head::{Head, Refusal},
    refill::Refill,
    state::{Fields, Open, State, moves_alone},
    summary::{SUMMARY, Summary},
    takeover::{TAKEOVERS_KEY, Takeover},
};
use crate::{
    drops::{self, Counts, Purged},
    problems::STARVED,
    renames::RENAMES_KEY,
    server::{Inspection, Server, ServerError},
    session::MAX_CHECK_GAP,
};

mod edits;
mod gaps;
mod head;
mod marker;
mod refill;
mod reload;
mod reset;
mod state;
mod summary;
mod takeover;

/// The key of the Redis hash that lists the served slots and the oldest epoch that each accepts.
pub(crate) const FENCE_KEY: &str = "annulus:fence";
/// The key of the Redis hash that lists the slots being copied to this server, and the keys that
/// clients wrote meanwhile, which the copy must not overwrite.
pub(crate) const COPY_KEY: &str = "annulus:copy";
/// The key of the Redis hash whose only field, [`CLAIM`], is `ID EPOCH` of the import that may write to this server.
/// Every other client's write deletes it.
pub(crate) const IMPORT_KEY: &str = "annulus:import";
pub(crate) const CLAIM: &str = "claim";
/// The values of a slot's field in [`COPY_KEY`].
const SOURCE: &str = "source";
const INCOMING: &str = "1";
/// The key that gateways `WATCH`. Each edit of the fence creates and deletes it, so it never exists.
pub(crate) const REVISION_KEY: &str = "annulus:revision";
/// The field of [`FENCE_KEY`] that each edit sets to a random value. The revision restarts at 1.
pub(crate) const TOKEN: &str = "token";
const REVISION: &str = "revision";
/// Present on a ring that refills its replicas, whose scripts then order recent writes by key. Released agents set it
/// to 1. With 2, gateways also keep versions in [`COPY_KEY`] at rest.
const REFILLS: &str = "refills";
/// Present between the copying and the joint step, whose floor then refuses the copy's late reads instead.
const COPIED: &str = "copied";
/// The size above which [`COPY_KEY`] is deleted at rest. Each key that had a version there then needs one image.
const MAX_RESTING_COPY_BYTES: u64 = 8 << 20;
/// The field of [`FENCE_KEY`] that holds everything a read checks, except the slots.
pub(crate) const HEAD: &str = "head";

#[derive(Debug, thiserror::Error)]
pub(crate) enum FenceError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error("cannot write to the data directory: {0}")]
    Directory(#[from] io::Error),
    #[error("{}", STARVED)]
    Starved,
    #[error(
        "the Redis server already belongs to node {0}; use another server, or delete the key \
         {FENCE_KEY} if that node is gone for good"
    )]
    Taken(String),
    #[error(
        "the Redis server {now} holds {keys} key(s) that this node did not write, and serving would \
         delete them; go back to {before}, or empty that database"
    )]
    Foreign {
        now: String,
        before: String,
        keys: u64,
    },
}

/// Whether the server's fence lists slots for the node of `view`.
pub(crate) fn serves_slots(server: &Server, view: &NodeView) -> Result<bool, ServerError> {
    let fence = State::decode(&read(server)?);
    Ok(fence.is_some_and(|fence| fence.holder == holder_of(view) && !fence.slots.is_empty()))
}

fn read(server: &Server) -> Result<Fields, ServerError> {
    server.with("read the fence", |connection| {
        cmd("HGETALL").arg(FENCE_KEY).query(connection)
    })
}

/// Whether a gateway has written a large replicated key during the transition's copy. True only once.
pub(crate) fn take_slow_writes(server: &Server) -> bool {
    let take = cmd("HDEL").arg((COPY_KEY, "slow")).take();
    // A failure costs only the wait, and the next check reports it.
    (server.with("write to it", |connection| take.query(connection))).unwrap_or(false)
}

/// How requests and the fence's head name `node`.
pub(crate) fn addressee(snapshot: &Snapshot, node: &Member) -> String {
    format!(
        "{}/{} {} {}",
        snapshot.ring, node.node_id, snapshot.cluster_id, node.incarnation.0
    )
}

/// Deletes the fence of the node `holder` in `database`, or else in the server's own.
fn retire(server: &Server, database: Option<i64>, holder: &str) -> Result<(), ServerError> {
    let script = include_str!("../../lua/retire.lua");
    let retire = cmd("EVAL")
        .arg((script, 2, FENCE_KEY, REVISION_KEY, holder, database))
        .take();
    server.with("delete the fence", |connection| retire.exec(connection))
}

/// How a fence names the node of `view`.
fn holder_of(view: &NodeView) -> String {
    format!("{}/{}", view.ring, view.node)
}

#[derive(Debug)]
pub(crate) struct Fence {
    marker: Marker,
    pub reload: Reload,
    /// The oldest earlier generation whose entries are valid under `view`.
    pub kept_generation: Option<Generation>,
    view: Option<NodeView>,
    /// The epoch since which `view` marks the node down, if it does and that is known.
    down_epoch: Option<Epoch>,
    /// The last state written, in case Redis evicts it.
    written: Option<State>,
    /// The fields of that write, while they spare the next one from reading the fence.
    fields: Fields,
    /// The server at the last successful check.
    checked: Option<(Inspection, Instant)>,
    /// The revision of [`FENCE_KEY`] at that check, if the key matched `view`.
    synced: Option<String>,
    /// Whether a check has purged incoming slots since [`Self::take_spoiled_copy`].
    has_spoiled_copy: bool,
    /// How often slots were purged.
    pub purges: u64,
    /// Whether the agent is about to stop.
    pub is_stopping: bool,
    /// The counts of dropped keys that checks have read, oldest first.
    pub drops: Vec<Counts>,
    /// The moving keys that the last check deleted.
    pub purged: Cell<Purged>,
    pub refill: Refill,
    pub gaps: Gaps,
}

impl Fence {
    /// Whether this data directory has ever fenced a server, which may therefore hold its entries.
    pub(crate) fn has_served(&self) -> bool {
        !matches!(self.marker.read(), Ok(None))
    }

    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            marker: Marker::new(dir),
            reload: Reload::open(dir),
            kept_generation: None,
            view: None,
            down_epoch: None,
            written: None,
            fields: Fields::new(),
            checked: None,
            synced: None,
            has_spoiled_copy: false,
            purges: 0,
            is_stopping: false,
            drops: Vec::new(),
            purged: Cell::default(),
            refill: Refill::default(),
            gaps: Gaps::default(),
        }
    }

    /// Sets the view that [`Self::check`] records in Redis.
    pub(crate) fn adopt(&mut self, view: &NodeView, down_epoch: Option<Epoch>) {
        self.down_epoch = down_epoch;
        (self.view, self.synced) = (Some(view.clone()), None);
    }

    pub(crate) fn view(&self) -> Option<&NodeView> {
        self.view.as_ref()
    }

    /// The slots whose loss the leader has yet to record.
    pub(crate) fn lost_slots(&self) -> LostSlots {
        let loss = self.written.as_ref().and_then(|state| state.lost.as_ref());
        let server = self.checked.as_ref().map(|(server, _)| server);
        LostSlots {
            gaps: (self.view.as_ref()).map(|view| self.gaps.report(view, server)),
            id: loss.map_or(0, |loss| loss.id),
            slots: loss
                .iter()
                .flat_map(|loss| &loss.slots)
                .map(|slot| slot.0)
                .collect(),
            unchecked: self.written.is_none(),
        }
    }

    /// Asks the leader to refill the slots with gaps, if it can start now.
    pub(crate) fn request_refill(&mut self) {
        if self.refill.terms.is_some() && self.view().is_some_and(|view| view.step().is_none()) {
            self.gaps.request_refill();
        }
    }

    /// The server's last restart or purge.
    pub(crate) fn reset(&self) -> Option<&Reset> {
        self.written.as_ref()?.reset.as_ref()
    }

    /// The view, once, if its incoming slots were purged too late to be copied again.
    pub(crate) fn take_spoiled_copy(&mut self) -> Option<&NodeView> {
        let is_spoiled = std::mem::take(&mut self.has_spoiled_copy);
        self.view.as_ref().filter(|_| is_spoiled)
    }

    /// The view, if a rollback from it would return slots to this server without their entries.
    pub(crate) fn spoiled_rollback(&self) -> Option<&NodeView> {
        let state = self.written.as_ref().filter(|state| state.is_emptied)?;
        self.view.as_ref().filter(|view| {
            view.step() == Some(Step::Switched)
                && view
                    .session()
                    .is_some_and(|session| session.0 == state.session)
        })
    }

    /// Deletes the fence of the node `holder` and all entries, unless the server is not that node's. Returns the
    /// number of entries.
    pub(crate) fn clear(&mut self, server: &Server, holder: &str) -> Result<usize, FenceError> {
        (self.view, self.written) = (None, None);
        let is_own = match read(server)?.get("holder") {
            Some(found) => found == holder,
            None => (self.marker.read()?.flatten()).is_some_and(|place| place.url == server.url()),
        };
        if !is_own {
            return Ok(0);
        }
        // First the fence, so that clients which have not heard of the removal stop using the server.
        retire(server, None, holder)?;
        server.with("stop tracking writes", |connection| {
            cmd("UNLINK")
                .arg((COPY_KEY, IMPORT_KEY, RENAMES_KEY, TAKEOVERS_KEY))
                .exec(connection)
        })?;
        Ok(server.purge(|_| true)?)
    }

    /// Rewrites the list of served slots in Redis if it is outdated or lost, or if the server has
    /// restarted or changed its role. Fails if the server refuses writes.
    pub(crate) fn check(&mut self, server: &Server, now: &Inspection) -> Result<(), FenceError> {
        type Field = Option<String>;
        let (revision, token, dropped_slots, dropped) =
            server.with_session("write to it", |session| {
                // Reading both keys also keeps them away from LRU and LFU eviction. The deletion changes
                // nothing, but fails wherever writes do.
                let replies = session.pipeline(&[
                    cmd("HMGET")
                        .arg((FENCE_KEY, REVISION, TOKEN, "session", DROPPED))
                        .take(),
                    cmd("HMGET").arg(COPY_KEY).arg(&drops::FIELDS[..]).take(),
                    cmd("HDEL").arg((FENCE_KEY, "")).take(),
                ])?;
                let replies = Value::Array(replies).extract_error()?;
                let ((revision, token, transition, slots), counts, _): (
                    (Field, Field, Field, Field),
                    Vec<Field>,
                    Value,
                ) = <_>::from_redis_value(replies)?;
                Ok((
                    revision,
                    token,
                    slots,
                    Counts::parse(transition.as_deref(), &counts),
                ))
            })?;
        self.drops.extend(dropped);
        self.gaps.follow(&self.refill);
        // This precedes a new refill, so that a write which is dropped during it lists its slot again.
        if let Some(written) = &self.written {
            (self.gaps).save(server, written, &dropped_slots.unwrap_or_default())?;
        }
        let mut same_role = None;
        if let Some((last, at)) = &self.checked {
            if last.identity.run != now.identity.run {
                warn!("the Redis server restarted");
            } else if last.identity == now.identity {
                if revision.is_some() && revision == self.synced {
                    self.checked = Some((now.clone(), Instant::now()));
                    self.bound_copy(server);
                    return Ok(());
                }
            } else if now.former_replid.is_none() && at.elapsed() < MAX_CHECK_GAP {
                // Redis also takes a new ID when it creates or frees its replication backlog.
                same_role = Some(last.identity.replid.clone());
            } else {
                warn!("the Redis server may have been a replica, discarding its entries");
            }
        }
        self.synced = None;
        let mut stored = std::mem::take(&mut self.fields);
        // The checks since may have changed these.
        stored.retain(|field, _| field != GAPS && field != LACKING);
        if token.is_none() || stored.get(TOKEN) != token.as_ref() {
            stored = read(server)?;
        }
        if let Some(view) = self.view.clone() {
            let mut found = State::decode(&stored).filter(|found| found.run == now.identity.run);
            for state in found.iter_mut().chain(&mut self.written) {
                if same_role.is_some() && state.replid == same_role {
                    state.replid = Some(now.identity.replid.clone());
                }
            }
            self.install(server, &view, now, found, &mut stored)?;
        }
        self.checked = Some((now.clone(), Instant::now()));
        self.synced = stored.get(REVISION).cloned();
        if self.written.is_some() {
            self.fields = stored;
        }
        Ok(())
    }

    /// Keeps the versions and marks of replicated keys from growing without limit. A transition ends by deleting them.
    fn bound_copy(&self, server: &Server) {
        let is_replicated = |view: &NodeView| {
            (view.lookup.as_ref()).is_some_and(|lookup| lookup.snapshot().layout.replication.rf > 1)
        };
        if !(self.view()).is_some_and(|view| view.step().is_none() && is_replicated(view)) {
            return;
        }
        let bounded = server.with("bound the keys' versions", |connection| {
            let bytes: Option<u64> = cmd("MEMORY").arg(("USAGE", COPY_KEY)).query(connection)?;
            match bytes > Some(MAX_RESTING_COPY_BYTES) {
                true => cmd("UNLINK").arg(COPY_KEY).exec(connection),
                false => Ok(()),
            }
        });
        if let Err(error) = bounded {
            debug!(%error);
        }
    }

    /// Writes `view` to Redis. Slots that may hold stale entries are served only after those are
    /// deleted.
    fn install(
        &mut self,
        server: &Server,
        view: &NodeView,
        inspection: &Inspection,
        mut found: Option<State>,
        stored: &mut Fields,
    ) -> Result<(), FenceError> {
        let Some(lookup) = &view.lookup else {
            return Ok(());
        };
        let mut state = State::new(inspection, view, lookup);
        // Unlike `found`, this may come from another process.
        let mut loaded = found.clone().or_else(|| State::decode(stored));
        for earlier in found.iter_mut().chain(&mut loaded).chain(&mut self.written) {
            earlier.follow_recovery(self.kept_generation, &state);
        }
        if let Some(other) = &found
            && other.holder != state.holder
            && !other.slots.is_empty()
        {
            server.reconnect();
            return Err(FenceError::Taken(other.holder.clone()));
        }
        let (here, before) = (Place::of(server, inspection), self.marker.read()?);
        let (marked, before) = (before.is_some(), before.flatten());
        let is_own = found
            .as_ref()
            .is_some_and(|found| found.holder == state.holder);
        if view.own.is_none() && !is_own {
            if marked && before.as_ref() != Some(&here) {
                self.marker.write(&here)?;
            }
            return Ok(());
        }
        let moved = before
            .as_ref()
            .filter(|before| !before.holds_same_data(&here));
        if let Some(before) = moved {
            leave(server, before, &here, &state.holder, stored)?;
        }
        // What remains of a removed node whose directory is gone. Left alone, it would count as foreign.
        let leftovers = found
            .clone()
            .filter(|found| view.own.is_none() && state.hashes_like(found));
        // The fence of a server that the node has left and come back to predates the writes made since.
        let found = found.filter(|found| moved.is_none() && state.continues(found));
        if found
            .as_ref()
            .is_some_and(|found| found.epoch > state.epoch)
        {
            return Ok(());
        }
        // `None` on the process that the agent last fenced.
        let reloaded = match &before {
            Some(before) if moved.is_some() && before.url != here.url => {
                Some(Err("the agent was given another Redis server"))
            }
            Some(_)
                if moved.is_some()
                    || loaded
                        .as_ref()
                        .is_some_and(|previous| previous.run != state.run) =>
            {
                Some((self.reload).accept(loaded.as_ref(), stored, inspection, view))
            }
            _ => None,
        };
        let kept = (reloaded.clone().and_then(Result::ok)).filter(|kept| state.continues(kept));
        if kept.as_ref().is_some_and(|kept| kept.epoch > state.epoch) {
            return Ok(());
        }
        let mut clear = Vec::new();
        if found.is_none() {
            clear.push(FENCE);
        }
        // With one replica, the written fields also hold the gateways' versions, which the soak needs.
        let has_one_replica = lookup.snapshot().layout.replication.rf == 1;
        let tracks_writes =
            (view.step()).is_some_and(|step| step < Step::Switched || has_one_replica);
        if !tracks_writes
            || found
                .as_ref()
                .is_none_or(|found| found.session != state.session)
        {
            clear.push(COPY);
        }
        let mut earlier = match stored.is_empty() {
            true => self.evicted(view, &state),
            false => found.or(kept),
        };
        let first = !marked && stored.is_empty();
        let starts_refill = self.refill.keep_entries(&state, earlier.as_mut());
        let mut plan = state.carry_over(view, self.down_epoch, earlier.as_ref(), first);
        // A fence that is cleared loses its records of received writes.
        let takeovers = match earlier.as_ref().filter(|_| !clear.contains(&FENCE)) {
            Some(stored) if takeover::has_recent_term(view, &state) => {
                takeover::new_takeovers(view, &state, stored)
            }
            _ => {
                clear.push(TAKEOVERS);
                Vec::new()
            }
        };
        state.lost = self.refill.loss(view, &state, earlier.as_ref(), marked);
        Refill::hold(view, &state, &mut plan);
        if starts_refill {
            Refill::accept_copies(view, &state, &mut plan);
        }
        self.has_spoiled_copy |= plan.spoils_copy;
        if !first {
            let last = self.written.as_ref().or(loaded.as_ref());
            let succession = match (
                last.and_then(|previous| state.break_from(previous)),
                reloaded,
                &earlier,
            ) {
                (Some(void @ Succession::VoidEverywhere(_)), _, None) => void,
                (_, Some(Ok(_)), _) => Succession::Reloaded,
                (_, Some(Err(cause)), _) => Succession::Void(cause),
                (Some(void), _, None) => void,
                (_, _, Some(earlier)) if !stored.is_empty() => Succession::Continued(earlier),
                _ if server.usage()?.keys == Some(0) => Succession::Flushed,
                _ => Succession::Void("the fence was evicted or deleted"),
            };
            state.reset = (earlier.as_ref().or(last)).and_then(|previous| previous.reset.clone());
            state.note_reset(
                view,
                succession,
                self.refill.terms.is_some() && !has_one_replica,
            );
        }
        self.gaps.load(stored, state.bits);
        let unrecorded = earlier.as_ref().and_then(|previous| previous.lost.as_ref());
        self.gaps.adopt(view, &state, |slot| {
            let was_lost = unrecorded.is_some_and(|lost| lost.slots.contains(&slot));
            self.refill.terms.is_none()
                && (was_lost || refill::is_emptied(view, &state, slot, marked))
        });
        if first {
            self.gaps.offer_existing(server, view, &state)?;
        }
        if starts_refill {
            self.gaps.begin_refill(view, &state);
        }
        let role = if starts_refill { INCOMING } else { SOURCE };
        let tracked = plan.track.iter().map(|slot| (COPY, *slot, role));
        let taken = takeovers
            .iter()
            .map(|takeover| (TAKEOVERS, takeover.0, takeover.1.as_str()));
        self.write(server, stored, &state, &clear, tracked.chain(taken))?;
        if before.as_ref() != Some(&here) {
            self.marker.write(&here)?;
        }
        if let Some(old) = leftovers.filter(|old| !marked && !old.slots.is_empty()) {
            server.purge(|key| old.serves(lookup, key))?;
        }
        // A long scan would delay the exit, and a slot is purged anyway before it is served again.
        let can_wait = self.is_stopping && plan.open.is_empty();
        if !plan.purge.is_empty() && !can_wait {
            self.purges += 1;
            let count = server.purge(|key| {
                let slot = lookup.slot(key);
                let is_stale = plan.purge.contains(&slot);
                if is_stale {
                    self.purged.set(self.purged.get().with_key(view, slot));
                }
                is_stale
            })?;
            info!(
                slots = plan.purge.len(),
                count, "purged entries that may be stale"
            );
            state.slots.extend(plan.open);
            let copied = plan.copy.iter().map(|slot| (COPY, *slot, INCOMING));
            self.write(server, stored, &state, &[], copied)?;
        }
        Ok(())
    }

    /// What remains valid of the last state written, after Redis has evicted it. No write succeeded
    /// meanwhile. Slots that are also written on other servers are left out, because their write order
    /// is lost. A slot whose move has just ended needs no order: its floor rejects every write of that move.
    fn evicted(&self, view: &NodeView, next: &State) -> Option<State> {
        let mut state = self.written.clone().filter(|state| next.continues(state))?;
        warn!("the fence was evicted or deleted, restoring it");
        let has_settled = |slot| {
            state.bits == next.bits
                && view.last_change(slot).0 > state.epoch
                && view.sets(slot).write_set().iter().eq(&view.own)
        };
        state
            .slots
            .retain(|slot, open| !open.shared || has_settled(*slot));
        Some(state)
    }

    /// In one Lua call: deletes the Redis hashes in `clear`, changes the list of served slots from
    /// `stored` to `state`, and sets the slots' fields in the other hashes to the values in `marks`.
    fn write<'a>(
        &mut self,
        server: &Server,
        stored: &mut Fields,
        state: &State,
        clear: &[u8],
        marks: impl Iterator<Item = (u8, Slot, &'a str)>,
    ) -> Result<(), ServerError> {
        let revision = stored.remove(REVISION).unwrap_or_default();
        // Redis may have evicted the fence and kept the counts.
        let session = (stored.get("session").cloned())
            .or_else(|| Some(self.written.as_ref()?.session.to_string()));
        let mut fields = state.encode();
        let next = revision
            .parse()
            .map_or(1, |known: u64| known.wrapping_add(1));
        fields.insert(REVISION.to_owned(), next.to_string());
        let token = format!("{:016x}", fastrand::u64(..));
        fields.insert(TOKEN.to_owned(), token.clone());
        fields.extend(self.reload.parent());
        let summary = Summary::of(state).encode(&token);
        fields.extend(summary.map(|text| (SUMMARY.to_owned(), text)));
        fields.insert(GAPS.to_owned(), self.gaps.encode());
        fields.insert(LACKING.to_owned(), self.gaps.lacking());
        if self.refill.terms.is_some() {
            fields.insert(REFILLS.to_owned(), "2".to_owned());
        }
        let step = self.view().and_then(NodeView::step);
        if matches!(step, Some(Step::CatchingUp | Step::Verified)) {
            fields.insert(COPIED.to_owned(), "1".to_owned());
        }
        // Clients' scripts may be adding to this field, so it stays as it is.
        stored.remove(DROPPED);

        let mut command = cmd("EVAL");
        command.arg((
            include_str!("../../lua/install.lua"),
            4,
            FENCE_KEY,
            COPY_KEY,
            REVISION_KEY,
            TAKEOVERS_KEY,
            revision,
            drops::FIELDS.join(" "),
        ));
        if clear.contains(&FENCE) {
            stored.clear();
        }
        let mut edits = Edits::clearing(clear);
        for field in stored.keys() {
            // The field `v<slot>` holds a slot's write version, and is deleted with the slot.
            if !fields.contains_key(field.strip_prefix('v').unwrap_or(field)) {
                edits.delete(FENCE, field.clone());
                edits.delete(COPY, field.clone());
                edits.delete(FENCE, format!("v{field}"));
            }
        }
        for (field, value) in &fields {
            if stored.get(field) != Some(value) {
                edits.set(FENCE, field.clone(), value);
            }
        }
        for (key, slot, value) in marks {
            edits.set(key, slot.0.to_string(), value);
        }
        edits.append_to(&mut command);
        let counts: Vec<Option<String>> =
            server.with("write the fence", |connection| command.query(connection))?;
        if clear.contains(&COPY) {
            self.drops
                .extend(Counts::parse(session.as_deref(), &counts));
            // The counts start again, even within a transition.
            self.drops.push(Counts::default());
        }
        self.reload.record(&token);
        (*stored, self.written) = (fields, Some(state.clone()));
        Ok(())
    }
}

/// Checks that the node may move from the server `before` to `here`, whose fence is `stored`.
fn leave(
    server: &Server,
    before: &Place,
    here: &Place,
    holder: &str,
    stored: &Fields,
) -> Result<(), FenceError> {
    if before.url != here.url && stored.get("holder").is_none_or(|found| found != holder) {
        let keys = server.usage()?.keys.unwrap_or(0);
        if keys > 0 {
            let (now, before) = (here.url.clone(), before.url.clone());
            return Err(FenceError::Foreign { now, before, keys });
        }
    }
    if before.run == here.run {
        // The published address stays the same, so clients would go on using the former database.
        retire(server, Some(before.database), holder)?;
    }
    Ok(())
}
