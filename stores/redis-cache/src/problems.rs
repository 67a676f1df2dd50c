//! What `annulus status` shows about a Redis server.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use annulus_agent::{Health, NodeView};
use annulus_ring::{Availability, SessionId, Slot, Step};
use tracing::{info, warn};

use crate::{drops::Drops, fence::FenceError, renames::Unfinished, server::Inspection};

/// How long a write that Redis refused for lack of memory is reported.
const OOM_REPORT_DURATION: Duration = Duration::from_secs(60);

pub(crate) const STARVED: &str = "Redis is out of memory although it holds no keys, so it evicts the fence and \
    serves nothing; raise its maxmemory";

/// Why an entry was not moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Skip {
    TooLarge,
    Full,
    Closed,
    Unreadable,
    Purged,
}

impl Skip {
    pub(crate) const ALL: [Self; 5] = [
        Self::TooLarge,
        Self::Full,
        Self::Closed,
        Self::Unreadable,
        Self::Purged,
    ];

    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::TooLarge => "too large to move",
            Self::Full => "Redis was near its maxmemory",
            Self::Closed => "Redis restarted, was marked down or ran out of memory during the copy",
            Self::Unreadable => "the incoming server cannot read the format",
            Self::Purged => "Redis restarted or lost its fence before it was copied",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Problems {
    /// A command that transfers need but the server rejects, and its error.
    pub forbidden: Option<(String, String)>,
    /// Whether the server was unavailable when the agent started, and its commands are still untried.
    pub awaits_preflight: bool,
    /// Why the last check failed.
    down: Option<Health>,
    /// Since when every check has succeeded.
    pub up_since: Option<Instant>,
    /// Whether the incoming slots of the running transition were purged.
    pub has_spoiled_copy: bool,
    /// Whether the outgoing slots of the soaking transition were purged.
    pub has_spoiled_rollback: bool,
    pub drops: Drops,
    unfinished_renames: Unfinished,
    /// Why new clients cannot connect.
    unreachable: Option<String>,
    last: Option<Inspection>,
    /// When Redis last refused a command for lack of memory.
    full: Option<Instant>,
    step: Option<Step>,
    receives: bool,
    /// The transition that gives the server slots, until its switch.
    filling: Option<SessionId>,
    marked_down: bool,
    /// Slots whose last dump or restore the server rejected.
    failing: BTreeMap<Slot, String>,
}

impl Problems {
    pub(crate) fn new(drops: Drops) -> Self {
        Self {
            drops,
            ..Self::default()
        }
    }

    pub(crate) fn adopt(&mut self, view: &NodeView) {
        self.step = view.step();
        let transition = view
            .lookup
            .as_ref()
            .and_then(|lookup| lookup.snapshot().transition.as_ref());
        let moving = transition.iter().flat_map(|transition| &transition.target);
        let is_up = |node| {
            let member = view.lookup.as_ref().and_then(|lookup| lookup.member(node));
            member.is_some_and(|member| member.availability == Availability::Up)
        };
        // The removal of a dead node has nothing to copy, and its slots are unavailable until it ends.
        self.receives = moving.into_iter().any(|change| {
            let sets = view.sets(change.slot);
            sets.gainers().any(|node| Some(node) == view.own) && sets.old.iter().copied().any(is_up)
        });
        self.filling = view
            .session()
            .filter(|_| self.receives && self.step < Some(Step::Switched));
        let member = view.own.and_then(|own| view.lookup.as_ref()?.member(own));
        self.marked_down = member.is_some_and(|member| member.availability == Availability::Down);
        if self.step != Some(Step::Copying) {
            self.failing.clear();
        }
        self.has_spoiled_copy &= self
            .step
            .is_some_and(|step| Step::Prepared < step && step < Step::Switched);
    }

    pub(crate) fn set_down(&mut self, error: Option<&FenceError>) {
        let down = error.map(unavailable);
        match error {
            _ if down == self.down => {}
            Some(error) => warn!(%error, "the Redis server is unavailable"),
            None => info!("the Redis server is available again"),
        }
        self.up_since = error
            .is_none()
            .then(|| self.up_since.unwrap_or_else(Instant::now));
        self.down = down;
    }

    pub(crate) fn set_unreachable(&mut self, problem: Option<String>) {
        match &problem {
            _ if problem == self.unreachable => {}
            Some(problem) => warn!("{problem}"),
            None => info!("the Redis server accepts new connections again"),
        }
        self.unreachable = problem;
    }

    /// Earlier commands stay until their warning ends, because Redis may evict or lose their records.
    pub(crate) fn set_unfinished_renames(&mut self, found: Unfinished) {
        let known = self.unfinished_renames.len();
        self.unfinished_renames.extend(found);
        let (count, now) = (self.unfinished_renames.len() - known, Instant::now());
        self.unfinished_renames.retain(|_, end| *end > now);
        if count > 0 {
            warn!(count, "a RENAME across slots may have lost its key");
        }
    }

    /// The server's `run_id` at the last check.
    pub(crate) fn run(&self) -> Option<String> {
        Some(self.last.as_ref()?.identity.run.clone())
    }

    pub(crate) fn observe(&mut self, now: &Inspection) {
        let last = self.last.replace(now.clone());
        if last
            .as_ref()
            .is_some_and(|last| now.oom_errors > last.oom_errors)
        {
            self.full = Some(Instant::now());
        }
        if last.as_ref().is_some_and(|last| has_more_memory(last, now)) {
            self.full = None;
            self.drops.note_more_memory();
        }
        self.drops.count_evictions(self.filling, now.evicted_keys);
        if last.is_none_or(|last| last.eviction_policy != now.eviction_policy)
            && let Some(warning) = policy_warning(now)
        {
            warn!("{warning}");
        }
    }

    pub(crate) fn fail(&mut self, slot: Slot, error: String) {
        // No later step retries the slot, so nothing would clear the error.
        if self.step == Some(Step::Copying) {
            self.failing.insert(slot, error);
        }
    }

    pub(crate) fn succeed(&mut self, slot: Slot) {
        self.failing.remove(&slot);
    }

    /// The health to report. `copies` is whether the ring copies entries to warm up incoming slots.
    pub(crate) fn health(&self, copies: bool) -> Health {
        if let Some(health) = &self.down {
            return health.clone();
        }
        if let Some(error) = self.failing.values().next() {
            return Health::Blocked(error.clone());
        }
        // Redis starts to accept copied entries only in the first step of a transition, and only on a
        // node that is up.
        if copies && self.receives && self.marked_down && self.step == Some(Step::Prepared) {
            return Health::Blocked("the copy starts when this node is marked up again".to_owned());
        }
        let mut warnings = Vec::from_iter(self.unreachable.clone());
        if copies && self.has_spoiled_copy {
            warnings.push(
                "its incoming slots were purged, and start cold unless the change copies them again"
                    .to_owned(),
            );
        }
        if self.has_spoiled_rollback {
            let warning = "its outgoing slots were purged, so a rollback would lose their entries";
            warnings.push(warning.to_owned());
        }
        if self.last.as_ref().is_some_and(|last| last.is_starved) {
            warnings.push(STARVED.to_owned());
        }
        warnings.extend(self.drops.warnings());
        if !self.unfinished_renames.is_empty() {
            warnings.push(format!(
                "RENAME may have lost {} key(s) in the last hour, because the command was interrupted \
                 between the two slots",
                self.unfinished_renames.len()
            ));
        }
        warnings.extend(self.last.as_ref().and_then(policy_warning));
        if self
            .full
            .is_some_and(|at| at.elapsed() < OOM_REPORT_DURATION)
        {
            warnings.push(
                "Redis refuses writes at its maxmemory; raise it, or choose a maxmemory-policy that \
                 can evict the entries"
                    .to_owned(),
            );
        }
        if let Some((command, error)) = self.forbidden.as_ref().filter(|_| copies) {
            let text = format!(
                "Redis rejects {command}, which moving entries needs; allow it for the agent's user ({error})"
            );
            if self.receives || command != "RESTORE" {
                return Health::Blocked(text);
            }
            warnings.push(text);
        }
        match warnings.is_empty() {
            true => Health::Healthy,
            false => Health::Warning(warnings.join("; ")),
        }
    }
}

fn unavailable(error: &FenceError) -> Health {
    match error {
        FenceError::Server(cause) if cause.is_busy() => Health::Busy(error.to_string()),
        FenceError::Server(cause) if cause.is_loading() => Health::Loading(error.to_string()),
        // The server runs and has its entries, which an automatic removal would discard.
        FenceError::Server(cause) if cause.is_access_denied() => Health::Loading(error.to_string()),
        _ => Health::Down(error.to_string()),
    }
}

/// Whether an operator has raised the memory limit, or has chosen another policy that evicts.
fn has_more_memory(last: &Inspection, now: &Inspection) -> bool {
    let policy = &now.eviction_policy;
    now.memory_limit > last.memory_limit
        || (*policy != last.eviction_policy && policy != "noeviction")
}

/// Every request reads the fence, which protects it only from LRU and LFU eviction.
fn policy_warning(server: &Inspection) -> Option<String> {
    let policy = &server.eviction_policy;
    let order = policy.strip_prefix("allkeys-")?;
    (!matches!(order, "lru" | "lfu")).then(|| {
        format!(
            "maxmemory-policy {policy} can evict the fence, which empties every slot that has \
             other replicas or is moving; use allkeys-lru, allkeys-lfu or a volatile policy"
        )
    })
}
