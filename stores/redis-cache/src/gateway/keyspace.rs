//! The commands that cover a whole ring: `SCAN`, `KEYS`, `DBSIZE` and `FLUSHDB`.
//!
//! They visit the servers in turn, and start again if ownership changes, because a key could otherwise move
//! to a server that they have passed. They also start again if the current server restarts with its entries,
//! because the new process scans them in another order.

use std::{collections::BTreeSet, time::Instant};

use annulus_ring::{Handle, Lookup, Slot};
use annulus_util::Backoff;
use bytes::Bytes;

use super::{
    backend::{Access, Command, Kind, Outcome, Unit},
    failure::Failure,
    flight::Op,
    resp,
    ring::{Caller, RETRY, Ring, View},
};
use crate::{
    client::{is_down, member},
    fence::{CLAIM, IMPORT_KEY, addressee},
    server::RESERVED_PREFIX,
};

/// The parts of a cursor, from the lowest bit. Some clients keep it in a double, which has 53 bits.
const POSITION_BITS: u32 = 28;
const NODE_BITS: u32 = 10;
const STAMP_BITS: u32 = 15;
/// How far a cursor's epoch may be from the gateway's. Beyond that, its scan starts again.
const EPOCH_WINDOW: u64 = 1_024;
const PAGE: [&[u8]; 2] = [b"COUNT", b"1000"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Each key on its owner.
    Owners,
    /// Also the copies that could become visible.
    Holders,
}

impl Scope {
    fn nodes(self, lookup: &Lookup, slot: Slot) -> annulus_ring::List {
        match self {
            Self::Owners => lookup.read_list(slot).iter().take(1).copied().collect(),
            Self::Holders => lookup.sets(slot).write_set(),
        }
    }
}

/// The servers to visit.
pub(super) struct Tour {
    nodes: Vec<Handle>,
    /// Of the slots' assignment to servers.
    digest: [u8; 20],
}

impl Tour {
    fn of(view: &View, scope: Scope) -> &Self {
        let lookup = &view.lookup;
        let cell = if scope == Scope::Owners {
            &view.owners
        } else {
            &view.holders
        };
        cell.get_or_init(|| {
            let (mut nodes, mut digest) = (BTreeSet::new(), sha1_smol::Sha1::new());
            digest.update(&lookup.hash(b"annulus").to_be_bytes());
            digest.update(&lookup.snapshot().generation.0.to_be_bytes());
            for slot in lookup.snapshot().layout.slots.slots() {
                for node in scope.nodes(lookup, slot) {
                    nodes.insert(node);
                    digest.update(&node.0.to_be_bytes());
                }
            }
            // A handle alone does not identify a server.
            for node in &nodes {
                digest.update(addressee(lookup.snapshot(), member(lookup, *node)).as_bytes());
            }
            Self {
                nodes: nodes.into_iter().collect(),
                digest: digest.digest().bytes(),
            }
        })
    }
}

/// An epoch as a cursor holds it. It is never 0, which starts a scan.
fn stamp_of(epoch: u64) -> u64 {
    epoch % ((1 << STAMP_BITS) - 1) + 1
}

/// The recent epochs at which this gateway has made the current tour. A cursor is too short for a digest that
/// never collides, so it names an epoch.
#[derive(Default)]
pub(super) struct TourHistory {
    digest: [u8; 20],
    epochs: BTreeSet<u64>,
}

impl TourHistory {
    fn record(&mut self, epoch: u64, digest: [u8; 20]) {
        if std::mem::replace(&mut self.digest, digest) != digest {
            self.epochs.clear();
        }
        if self.epochs.insert(epoch) {
            self.epochs
                .retain(|known| known.abs_diff(epoch) <= EPOCH_WINDOW);
        }
    }

    /// Whether a cursor with `stamp` is known to belong to the current tour.
    fn contains(&self, stamp: u64) -> bool {
        self.epochs.iter().any(|epoch| stamp_of(*epoch) == stamp)
    }
}

/// A cursor's name for the server at `index` among `servers`. The values that no index needs count the server's
/// `reloads`, and wrap around.
fn node_field(index: u64, servers: u64, reloads: u64) -> u64 {
    let period = ((1 << NODE_BITS) / servers).max(1);
    index + servers * (reloads % period)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cursor {
    /// The epoch of the last page.
    stamp: u64,
    /// See [`node_field`].
    node: u64,
    /// The server's own cursor.
    position: u64,
}

impl Cursor {
    fn decode(number: u64) -> Self {
        Self {
            stamp: number >> (POSITION_BITS + NODE_BITS),
            node: (number >> POSITION_BITS) % (1 << NODE_BITS),
            position: number % (1 << POSITION_BITS),
        }
    }

    fn encode(self) -> Option<u64> {
        let number = (self.stamp << NODE_BITS | self.node) << POSITION_BITS | self.position;
        (Self::decode(number) == self).then_some(number)
    }

    /// Whether the cursor comes from a gateway whose snapshot is newer than `epoch`.
    fn is_ahead_of(self, epoch: u64) -> bool {
        (1..=EPOCH_WINDOW).any(|lead| stamp_of(epoch.saturating_add(lead)) == self.stamp)
    }
}

#[derive(Default)]
struct Page {
    keys: Vec<Bytes>,
    /// `None` at the end.
    next: Option<Cursor>,
    /// Whether this is the first page.
    is_first: bool,
    /// Why the server was skipped.
    skipped: Option<Failure>,
}

impl Page {
    /// Fails if a server was skipped, even one that is marked down: its keys can return with it.
    fn whole(self) -> Result<Self, Failure> {
        match self.skipped {
            Some(failure) => Err(failure),
            None => Ok(self),
        }
    }
}

/// One server's reply to a read.
pub(super) struct Reply {
    pub bytes: Bytes,
    /// See [`Unit::reloads`].
    reloads: u64,
}

impl Ring {
    /// Runs one read on the server that `choose` picks from the newest snapshot.
    pub(super) async fn ask<T>(
        &self,
        caller: Caller<'_>,
        choose: impl Fn(&View) -> Option<(Handle, Bytes, T)>,
    ) -> Result<(std::rc::Rc<View>, T, Result<Reply, Failure>), Failure> {
        let (start, mut pauses) = (Instant::now(), Backoff::new(RETRY.0, RETRY.1));
        loop {
            let view = self.view()?;
            let (node, command, chosen) = choose(&view).ok_or_else(|| {
                Failure::Unavailable("no slot has an owner; bootstrap the ring".into())
            })?;
            let mut unit = Unit::new(view.lookup.clone(), node, Slot(0), Access::Scan);
            unit.commands.push(Command::new(command, Kind::Read));
            let (mut outcome, mut reply) = (Outcome::Pending, None);
            let keep = |mut unit: Unit| {
                let (sent, reloads) = (unit.commands[0].reply.take(), unit.reloads);
                reply = sent.map(|result| result.map(|bytes| Reply { bytes, reloads }));
                outcome = unit.outcome;
            };
            self.exchange(
                &view,
                [unit],
                (caller.protocol, &mut caller.lease.sibling()),
                keep,
            )
            .await;
            let is_late = |waited| start.elapsed().max(waited) >= self.context.timeout;
            let reason = match (outcome, reply) {
                (Outcome::Done, Some(reply)) => return Ok((view, chosen, Ok(reply?))),
                (
                    Outcome::Refused {
                        is_stale,
                        reason,
                        waited,
                    },
                    _,
                ) => {
                    if is_stale {
                        self.client.refresh(view.lookup.epoch());
                    }
                    is_late(waited).then_some(reason)
                }
                (Outcome::Failed(reason), _) => Some(reason),
                _ => is_late(Default::default()).then(|| "it keeps closing the connection".into()),
            };
            if let Some(reason) = reason {
                let node = &member(&view.lookup, node).node_id;
                let failure = Failure::Unavailable(format!("the server of node {node}: {reason}"));
                return Ok((view, chosen, Err(failure)));
            }
            tokio::time::sleep(pauses.next_delay()).await;
        }
    }

    /// Passes a command that reads no key to a server that is up.
    pub(super) async fn ask_any(
        &self,
        command: &Bytes,
        caller: Caller<'_>,
    ) -> Result<Bytes, Failure> {
        let choose = |view: &View| {
            let mut nodes = Tour::of(view, Scope::Owners).nodes.iter();
            let node = nodes.find(|node| !is_down(&view.lookup, **node))?;
            Some((*node, command.clone(), ()))
        };
        Ok(self.ask(caller, choose).await?.2?.bytes)
    }

    async fn page(
        &self,
        from: Cursor,
        scope: Scope,
        options: &[&[u8]],
        caller: Caller<'_>,
    ) -> Result<Page, Failure> {
        let choose = |view: &View| {
            let Tour { nodes, digest } = Tour::of(view, scope);
            let epoch = view.lookup.epoch().0;
            let mut history = self.tours[scope as usize].borrow_mut();
            history.record(epoch, *digest);
            let is_valid = history.contains(from.stamp);
            let mut cursor = if is_valid { from } else { Cursor::default() };
            cursor.stamp = stamp_of(epoch);
            let (node, position) = (
                nodes[(cursor.node as usize).checked_rem(nodes.len())?],
                cursor.position.to_string(),
            );
            let command = resp::strings(&[&[b"SCAN", position.as_bytes()], options].concat());
            Some((node, command, (node, cursor, !is_valid)))
        };
        let (view, (node, cursor, is_first), reply) = self.ask(caller, choose).await?;
        let (lookup, mut page, mut position) = (&view.lookup, Page::default(), 0);
        let servers = Tour::of(&view, scope).nodes.len() as u64;
        let index = cursor.node % servers;
        let current = (reply.as_ref()).map_or(cursor.node, |reply| {
            node_field(index, servers, reply.reloads)
        });
        if cursor.position != 0 && cursor.node != current {
            return Box::pin(self.page(Cursor::default(), scope, options, caller)).await;
        }
        match reply {
            Ok(Reply { bytes, .. }) => {
                let keys: Vec<Vec<u8>>;
                (position, keys) = resp::decode(&bytes)
                    .ok_or_else(|| Failure::Refused(resp::error_text(&bytes)))?;
                let is_listed = |key: &Vec<u8>| {
                    !key.starts_with(RESERVED_PREFIX)
                        && scope.nodes(lookup, lookup.slot(key)).contains(&node)
                };
                page.keys
                    .extend(keys.into_iter().filter(is_listed).map(Bytes::from));
            }
            // A node that is down returns empty, except for the slots that it owns.
            Err(_)
                if is_down(lookup, node)
                    && !Tour::of(&view, Scope::Owners).nodes.contains(&node) => {}
            Err(failure) => page.skipped = Some(failure),
        }
        let node = if position == 0 { index + 1 } else { current };
        let has_more = position != 0 || node < servers;
        page.next = has_more.then_some(Cursor {
            node,
            position,
            ..cursor
        });
        Ok(Page { is_first, ..page })
    }

    /// Waits for the cursor's epoch. If the scan started again instead, it would never end for a client that
    /// alternates between this gateway and a newer one.
    async fn catch_up(&self, cursor: Cursor) -> Result<(), Failure> {
        let (start, mut pauses) = (Instant::now(), Backoff::new(RETRY.0, RETRY.1));
        while cursor.is_ahead_of(self.view()?.lookup.epoch().0) {
            if start.elapsed() >= self.context.timeout {
                let why = "the cursor requires a newer snapshot; check the gateway's connection to \
                           the control plane";
                return Err(Failure::Unavailable(why.into()));
            }
            tokio::time::sleep(pauses.next_delay()).await;
        }
        Ok(())
    }

    /// `args` are the cursor and the options.
    pub(super) async fn scan(&self, args: &[Bytes], caller: Caller<'_>) -> Result<Bytes, Failure> {
        let cursor =
            resp::number(&args[0]).ok_or_else(|| Failure::refused("ERR invalid cursor"))?;
        let options = Vec::from_iter(args[1..].iter().map(|word| &word[..]));
        let count = (options
            .as_chunks::<2>()
            .0
            .iter()
            .rfind(|pair| pair[0].eq_ignore_ascii_case(b"count")))
        .and_then(|pair| resp::number(pair[1]));
        let cursor = Cursor::decode(cursor);
        self.catch_up(cursor).await?;
        let (mut next, mut keys) = (Some(cursor), Vec::new());
        while let Some(from) = next {
            let page = self
                .page(from, Scope::Owners, &options, caller)
                .await?
                .whole()?;
            keys.extend(page.keys);
            next = page.next;
            // A small ring takes one call, as a small server does.
            if keys.len() >= count.unwrap_or(10) || next.is_some_and(|cursor| cursor.position != 0)
            {
                break;
            }
        }
        let next = next.map_or(Some(0), Cursor::encode);
        let next =
            next.ok_or_else(|| Failure::unsupported("scan", "the ring is too large for a cursor"))?;
        let mut reply = resp::array(2);
        resp::put_string(&mut reply, next.to_string());
        resp::put_strings(&mut reply, &keys);
        Ok(reply.into())
    }

    pub(super) async fn keys(&self, pattern: &[u8], caller: Caller<'_>) -> Result<Bytes, Failure> {
        /// What a key costs besides its name.
        const KEY_BYTES: usize = 16;
        let options = [PAGE[0], PAGE[1], b"MATCH", pattern];
        let (mut next, mut keys) = (Some(Cursor::default()), BTreeSet::new());
        let mut lease = caller.lease.sibling();
        while let Some(from) = next {
            let page = self
                .page(from, Scope::Owners, &options, caller)
                .await?
                .whole()?;
            for key in page.keys {
                let size = lease.bytes() + key.len() + KEY_BYTES;
                if keys.insert(key) {
                    lease
                        .fit(0, size)
                        .map_err(|limit| Failure::Limit(limit, "reply"))?;
                }
            }
            next = page.next;
        }
        Ok(resp::strings(&Vec::from_iter(keys)))
    }

    /// Scans, because a server's own count includes copies of slots that it does not own.
    pub(super) async fn size(&self, caller: Caller<'_>) -> Result<Bytes, Failure> {
        let (mut next, mut count) = (Some(Cursor::default()), 0);
        while let Some(from) = next {
            let page = self
                .page(from, Scope::Owners, &PAGE, caller)
                .await?
                .whole()?;
            count = if page.is_first { 0 } else { count } + page.keys.len();
            next = page.next;
        }
        Ok(resp::integer(count))
    }

    /// Gives every owner's claim to the import `id`, or with `None`, to no import. Tries each server once.
    pub(super) async fn set_claim(
        &self,
        id: Option<u64>,
        caller: Caller<'_>,
    ) -> Result<(), Failure> {
        let view = self.view()?;
        let claim = id.map(|id| format!("{id} {}", view.lookup.epoch().0));
        let bytes = match &claim {
            Some(claim) => resp::strings(&["HSET", IMPORT_KEY, CLAIM, claim.as_str()]),
            None => resp::strings(&["HDEL", IMPORT_KEY, CLAIM]),
        };
        let units = Tour::of(&view, Scope::Owners).nodes.iter().map(|node| {
            let mut unit = Unit::new(view.lookup.clone(), *node, Slot(0), Access::Reserved);
            unit.commands.push(Command::new(bytes.clone(), Kind::Write));
            unit
        });
        let mut result = Ok(());
        let note = |mut unit: Unit| {
            let reason = match (unit.outcome, unit.commands[0].reply.take()) {
                (Outcome::Done, Some(Ok(reply))) if !resp::is_error(&reply) => return,
                (Outcome::Done, Some(Ok(reply))) => resp::error_text(&reply),
                (Outcome::Refused { reason, .. } | Outcome::Failed(reason), _) => reason,
                _ => "it did not answer".to_owned(),
            };
            let node = &member(&view.lookup, unit.node).node_id;
            let reason = format!("the server of node {node}: {reason}");
            result = Err(Failure::Unavailable(reason));
        };
        let mut lease = caller.lease.sibling();
        self.exchange(&view, units, (caller.protocol, &mut lease), note)
            .await;
        result
    }

    /// Deletes each key like a client, because a real flush would erase the fence. A server that fails does
    /// not keep the others' keys alive.
    pub(super) async fn flush(&self, caller: Caller<'_>) -> Result<Bytes, Failure> {
        // A server without keys gets no deletion that would stop an importer. The scan reports servers that fail.
        drop(self.set_claim(None, caller).await);
        let (mut next, mut result) = (Some(Cursor::default()), Ok(resp::OK));
        while let Some(from) = next {
            let page = self.page(from, Scope::Holders, &PAGE, caller).await?;
            let mut ops = Vec::from_iter(page.keys.into_iter().map(|key| Op {
                command: Command::new(resp::strings(&[&b"UNLINK"[..], &key[..]]), Kind::Write),
                keys: [key].into(),
                miss: None,
            }));
            self.run(&mut ops, false, caller).await;
            let replies = ops.into_iter().filter_map(|op| op.command.reply);
            let mut replies = replies.chain(page.skipped.map(Err));
            let failed =
                replies.find(|reply| reply.as_ref().map_or(true, |bytes| resp::is_error(bytes)));
            (result, next) = (failed.unwrap_or(result), page.next);
        }
        self.near_cache.iter().for_each(|cache| cache.clear());
        result.map_err(|failure| match failure {
            Failure::Unavailable(why) => Failure::Unknown(format!("some keys remain: {why}")),
            failure => failure,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_continues_under_none_of_the_following_assignments() {
        let mut history = TourHistory::default();
        history.record(1, [1; 20]);
        for epoch in 2..1_u64 << STAMP_BITS {
            let mut digest = [0; 20];
            digest[..8].copy_from_slice(&epoch.to_be_bytes());
            history.record(epoch, digest);
            assert!(!history.contains(stamp_of(1)), "{epoch}");
            assert!(!history.contains(0), "{epoch}");
        }
    }

    #[test]
    fn a_cursor_continues_only_from_a_recent_epoch_with_the_same_assignment() {
        let mut history = TourHistory::default();
        history.record(5, [1; 20]);
        history.record(7, [1; 20]);
        // Another gateway may have seen other owners at epoch 6.
        let known = [5, 6, 7].map(|epoch| history.contains(stamp_of(epoch)));
        assert_eq!(known, [true, false, true]);
        history.record(7 + EPOCH_WINDOW, [1; 20]);
        let known = [5, 7].map(|epoch| history.contains(stamp_of(epoch)));
        assert_eq!(known, [false, true]);
    }

    #[test]
    fn a_newer_cursor_is_recognized_where_the_stamp_wraps() {
        let cursor = Cursor {
            stamp: stamp_of(32_767),
            ..Cursor::default()
        };
        let is_ahead = [32_766, 32_767, 32_768].map(|epoch| cursor.is_ahead_of(epoch));
        assert_eq!(is_ahead, [true, false, false]);
        assert!(!Cursor::default().is_ahead_of(32_766));
    }

    #[test]
    fn a_cursor_tells_as_many_restarts_apart_as_its_node_field_has_room_for() {
        for (servers, distinct) in [(1, 1_024), (3, 341), (120, 8), (512, 2), (1_024, 1)] {
            let last = servers - 1;
            let fields =
                BTreeSet::from_iter((0..2_000).map(|reloads| node_field(last, servers, reloads)));
            assert_eq!(fields.len(), distinct);
            assert!(
                (fields.iter()).all(|field| field % servers == last && field >> NODE_BITS == 0)
            );
        }
        // `KEYS` and `FLUSHDB` never encode their cursors, so they work on larger rings.
        assert_eq!(node_field(1_500, 2_000, 7), 1_500);
    }

    #[test]
    fn the_largest_cursor_survives_a_conversion_to_a_double() {
        let largest = Cursor {
            stamp: (1 << STAMP_BITS) - 1,
            node: 1_023,
            position: (1 << POSITION_BITS) - 1,
        };
        let number = largest.encode().expect("it fits");
        assert_eq!(Cursor::decode(number as f64 as u64), largest);
        assert_eq!(
            Cursor {
                node: 1_024,
                ..largest
            }
            .encode(),
            None
        );
    }
}
