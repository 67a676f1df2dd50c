//! A connection's copy of its server's fence, and which units that admits.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use annulus_ring::{Lookup, Slot};
use bytes::Bytes;
use tracing::warn;

use super::unit::{Access, Outcome, Unit};
use crate::{
    client::is_down,
    fence::{Fields, HEAD, Head, Refusal, State, Summary, TOKEN},
    gateway::resp,
    session::Identity,
};

/// How long a write with several replicas waits for its owner's agent, before it invalidates the others.
/// A change of owner would then lose the key. By default a leader marks the node down long before, so this
/// only keeps a ring writable whose control plane was lost between two agents' epochs.
const LEAD_AFTER: Duration = Duration::from_secs(30);
/// An agent restores a fence in less time.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// Refusals that are this far apart are unrelated.
const MAX_REFUSAL_GAP: Duration = Duration::from_secs(5);
pub(super) const UNFENCED: &str = "it has no fence of its node; check the agent, and the server's address, database, role and maxmemory";
const STALE: &str =
    "it requires a newer snapshot; check the gateway's connection to the control plane";
const UNREADY: &str = "it does not serve the slot yet; check that its agent is running";

#[derive(Debug)]
pub(super) struct Fence {
    /// The token, as the server sends it.
    pub token: Bytes,
    head: Head,
    state: Summary,
    /// The last epoch at which the fence was found to admit all of its node's slots.
    whole_at: Cell<Option<u64>>,
}

/// For how long a server has refused one epoch. Once that has lasted, requests fail without waiting, so
/// that a broken server does not hold up its clients' other requests.
#[derive(Debug)]
pub(super) struct Refusals {
    url: String,
    current: Option<Period>,
}

#[derive(Debug)]
struct Period {
    /// The fence's token, and the epoch.
    cause: (Option<Bytes>, u64),
    first: Instant,
    last: Instant,
    is_logged: bool,
}

impl Refusals {
    pub(super) fn of(url: &str) -> Self {
        let url = url.to_owned();
        Self { url, current: None }
    }

    fn note(&mut self, fence: Option<&Fence>, epoch: u64) -> Duration {
        let (cause, now) = (
            (fence.map(|fence| fence.token.clone()), epoch),
            Instant::now(),
        );
        (self.current)
            .take_if(|period| period.cause != cause || now - period.last >= MAX_REFUSAL_GAP);
        let period = self.current.get_or_insert(Period {
            cause,
            first: now,
            last: now,
            is_logged: false,
        });
        period.last = now;
        now - period.first
    }

    pub(super) fn refuse(&mut self, fence: Option<&Fence>, unit: &Unit, reason: &str) -> Outcome {
        let waited = self.note(fence, unit.lookup.epoch().0);
        // Reads only miss, so this may be the only sign.
        if let Some(period) = &mut self.current
            && waited >= WARN_AFTER
            && !std::mem::replace(&mut period.is_logged, true)
        {
            warn!(
                server = self.url,
                reason, "a Redis server does not admit requests"
            );
        }
        Outcome::Refused {
            is_stale: reason == STALE,
            reason: reason.to_owned(),
            waited,
        }
    }
}

impl Fence {
    /// Reads the reply to `HGETALL`, or says why the fence is unusable.
    pub(super) fn parse(
        reply: &Bytes,
        identity: &Identity,
        addressee: &str,
    ) -> Result<Self, String> {
        let fields: Fields = resp::decode(reply).ok_or_else(|| resp::error_text(reply))?;
        let state = State::decode(&fields).ok_or(UNFENCED)?;
        let token = fields.get(TOKEN).ok_or(UNFENCED)?;
        let head = fields.get(HEAD).ok_or(UNFENCED)?;
        let fence = Self::new(token, head, Summary::of(&state));
        Ok((fence.filter(|fence| fence.belongs_to(identity, addressee))).ok_or(UNFENCED)?)
    }

    /// Reads the reply to an `HMGET` of the token, the head and the summary.
    pub(super) fn parse_summary(reply: &Bytes) -> Option<Self> {
        let (token, head, summary): (String, String, String) = resp::decode(reply)?;
        Self::new(&token, &head, Summary::decode(&summary, &token)?)
    }

    fn new(token: &str, head: &str, state: Summary) -> Option<Self> {
        Some(Self {
            token: resp::string(token),
            head: Head::parse(head)?,
            state,
            whole_at: Cell::new(None),
        })
    }

    /// Whether it was written to this server in its current role, and for this node.
    pub(super) fn belongs_to(&self, identity: &Identity, addressee: &str) -> bool {
        self.head.belongs_to(identity, Some(addressee))
    }

    pub(super) fn reloads(&self) -> u64 {
        self.state.reloads
    }

    /// Whether the server has owned `slot` ever since `epoch`.
    pub(super) fn has_owned(&self, slot: Slot, epoch: u64) -> bool {
        self.state.owned_since(slot) <= Some(epoch)
    }

    pub(super) fn shares(&self, slot: Slot) -> bool {
        self.state.open(slot).is_some_and(|open| open.shared)
    }

    /// `None` if the unit may run.
    pub(super) fn refusal(&self, unit: &Unit, refusals: &mut Refusals) -> Option<Outcome> {
        match self.check(unit, refusals) {
            Ok(()) if (unit.kept_since).is_some_and(|epoch| self.state.opened > epoch) => Some(
                Outcome::Failed("it may have replaced the slot's entries".into()),
            ),
            Ok(()) if self.has_regained(unit) => Some(Outcome::Failed(
                "the slot may have had another owner meanwhile".into(),
            )),
            Ok(()) => None,
            Err(Refusal::Stale) => Some(refusals.refuse(Some(self), unit, STALE)),
            Err(_) => Some(refusals.refuse(Some(self), unit, UNREADY)),
        }
    }

    /// Whether the server's ownership of the slot may have begun later than the unit requires.
    fn has_regained(&self, unit: &Unit) -> bool {
        (unit.owned_since).is_some_and(|epoch| self.state.owned_since(unit.slot) > Some(epoch))
    }

    fn check(&self, unit: &Unit, refusals: &mut Refusals) -> Result<(), Refusal> {
        let lookup: &Lookup = &unit.lookup;
        let (epoch, down) = (lookup.epoch().0, is_down(lookup, unit.node));
        self.head.check(lookup.snapshot())?;
        let open = |slot| self.state.open(slot);
        let check = |slot| self.head.check_slot(open(slot), epoch, down);
        let is_ahead = epoch > self.head.epoch;
        let waits = match unit.access {
            Access::Reserved => false,
            Access::Scan if self.whole_at.get() == Some(epoch) => false,
            Access::Scan => {
                let slots = lookup.snapshot().layout.slots.slots();
                (slots.filter(|slot| lookup.read_list(*slot).first() == Some(&unit.node)))
                    .try_for_each(|slot| check(slot).map(drop))?;
                self.whole_at.set(Some(epoch));
                false
            }
            Access::Store | Access::Fetch if open(unit.slot).is_some() => false,
            Access::Read | Access::Store | Access::Fetch => check(unit.slot).map(|_| false)?,
            // A late image from another gateway could replace a write that has no version.
            Access::Write => check(unit.slot)?.shared,
            // The former owner admits writes until its fence has the new term.
            Access::Peek => check(unit.slot).map(|_| is_ahead)?,
            Access::Stamp { may_lead } => {
                check(unit.slot)?;
                is_ahead && !(may_lead && refusals.note(Some(self), epoch) >= LEAD_AFTER)
            }
        };
        (!waits).then_some(()).ok_or(Refusal::Unready)
    }
}
