//! Finds and describes earlier changes and audit records.
//!
//! Both are bounded, so every lookup may find nothing.

use std::time::{Duration, UNIX_EPOCH};

use annulus_membership::{
    Change, ChangeId, ChangePhase, ChangeRecord, RequestId, RingState, State,
    audit::{Action, Record, Verdict},
};
use annulus_ring::NodeId;

/// The most changes that one message describes.
const MAX_LISTED: usize = 3;
/// The most characters shown of a request's arguments.
const MAX_ARGUMENTS: usize = 120;
/// How long a finished request may still be an answer to the same incident, in ms.
const RECENT_MS: u64 = 60 * 60 * 1000;
/// The last second that RFC 3339 can express.
const MAX_UNIX_SECONDS: u64 = 253_402_300_799;

/// The audited actions that change the servers or the leader.
pub(super) const SERVER_ACTIONS: &[&str] = &[
    "add_server",
    "remove_server",
    "replace_server",
    "set_server_address",
    "transfer_leadership",
];

/// What happened to one ring, or to the cluster, before a request.
pub(in crate::api::admin) struct History<'a> {
    pub(super) state: &'a State,
    /// The request's ring, if it exists.
    pub(super) ring: Option<&'a RingState>,
    request: &'a Action,
    /// Whether the caller may read the audit trail.
    reads_audit: bool,
}

impl<'a> History<'a> {
    pub(super) fn new(state: &'a State, request: &'a Action, reads_audit: bool) -> Self {
        let ring = request.ring.as_ref().and_then(|name| state.rings.get(name));
        Self {
            state,
            ring,
            request,
            reads_audit,
        }
    }

    /// The records that were not rejected, newest first. Every admin command builds a history while it
    /// blocks the state machine, so the trail is read only as far as a lookup needs.
    fn records(&self) -> impl Iterator<Item = &'a Record> + use<'a> {
        let (state, request) = (self.state, self.request);
        // Change IDs start again when a ring's name is reused, so keep only this generation's records.
        let generation = self.ring.map(|ring| ring.generation);
        state.audit.newest_first().filter(move |record| {
            let is_retry =
                request.request_id.is_some() && record.action.request_id == request.request_id;
            record.action.ring == request.ring
                && record.epoch.map(|(generation, _)| generation) == generation
                && !matches!(record.verdict, Verdict::Rejected { .. })
                && !is_retry
        })
    }

    /// Whether the state already includes this request, which is then a retry.
    pub(in crate::api::admin) fn has_answered(&self, request_id: RequestId) -> bool {
        self.state.answer(request_id).is_some()
    }

    /// The newest applied record of one of `actions` that has `argument`. That is `name=value`, `name=`
    /// for any value, or empty for any record.
    pub(super) fn last(&self, actions: &[&str], argument: &str) -> Option<&'a Record> {
        self.records().find(|record| {
            record.verdict != Verdict::Started
                && actions.contains(&record.action.name.as_str())
                && has_argument(record, argument)
        })
    }

    /// Describes a record's request and origin, if the caller may read the audit trail.
    pub(super) fn action(&self, record: Option<&Record>) -> Option<String> {
        let action = &record.filter(|_| self.reads_audit)?.action;
        Some(format!("{}{}", command(action), self.origin(record)))
    }

    /// Who made a request, when and why, as a clause to append. Empty if the record is gone, or the
    /// caller may not read it.
    pub(super) fn origin(&self, record: Option<&Record>) -> String {
        let Some(record) = record.filter(|_| self.reads_audit) else {
            return String::new();
        };
        let Action { actor, reason, .. } = &record.action;
        let mut text = format!(", requested by {actor} at {}", time(record.wall_ms));
        if !reason.is_empty() {
            text += &format!(" with reason {reason:?}");
        }
        text
    }

    /// The ring's changes, newest first.
    pub(super) fn changes(&self) -> impl Iterator<Item = (ChangeId, &'a ChangeRecord)> + use<'a> {
        let changes = self.ring.into_iter().flat_map(|ring| &ring.changes);
        changes.rev().map(|(id, record)| (*id, record))
    }

    /// The newest queued, running or completed change that `wanted` accepts.
    pub(super) fn latest(&self, wanted: impl Fn(&Change) -> bool) -> Option<ChangeId> {
        let counts = |phase: &ChangePhase| !phase.ended() || *phase == ChangePhase::Done;
        self.changes()
            .find(|(_, record)| counts(&record.phase) && wanted(&record.change))
            .map(|(id, _)| id)
    }

    /// The queued and running changes that `wanted` accepts, newest first.
    pub(super) fn open(&self, wanted: impl Fn(&Change) -> bool) -> Vec<ChangeId> {
        self.changes()
            .filter(|(_, record)| !record.phase.ended() && wanted(&record.change))
            .map(|(id, _)| id)
            .collect()
    }

    /// Describes the first few of `changes`, and counts the rest.
    pub(super) fn list(&self, changes: impl IntoIterator<Item = ChangeId>) -> Vec<String> {
        let mut changes = changes.into_iter();
        let first = changes.by_ref().take(MAX_LISTED);
        let mut texts: Vec<_> = first.filter_map(|id| self.change(id)).collect();
        match changes.count() {
            0 => {}
            more => texts.push(format!("{more} more change(s)")),
        }
        texts
    }

    /// Describes a change: its ID, arguments, state and origin, and who aborted it.
    pub(super) fn change(&self, id: ChangeId) -> Option<String> {
        let ring = self.ring?;
        let ChangeRecord { change, phase, .. } = ring.changes.get(&id)?;
        let withdrawn = ring
            .transition
            .as_ref()
            .and_then(|transition| transition.withdrawn);
        let (state, is_aborted) = match phase {
            ChangePhase::Queued => ("queued", false),
            ChangePhase::Running(_) if withdrawn == Some(id) => ("rolling back", true),
            ChangePhase::Running(_) => ("running", false),
            ChangePhase::Done => ("done", false),
            ChangePhase::Aborted => ("aborted", true),
            ChangePhase::Refused(_) => ("refused", false),
        };
        let mut words = vec![change.kind().to_owned()];
        words.extend(change.node().map(ToString::to_string));
        words.extend(Some(clip(&change.about())).filter(|about| !about.is_empty()));
        words.extend(change.forced_removal().map(|_| "as dead".to_owned()));
        let origin = self.origin(self.record_of(id));
        let mut text = format!("change {id} ({}, {state}){origin}", words.join(" "));
        if is_aborted {
            let abort = self.origin(self.last(&["abort_change"], &format!("change_id={id}")));
            if !abort.is_empty() {
                text += &format!(", and its abort{abort}");
            }
        }
        Some(text)
    }

    /// The record of the request that created a change. It names only the first change of a plan, and
    /// only the last step of a gradual change.
    fn record_of(&self, mut id: ChangeId) -> Option<&'a Record> {
        let ring = self.ring?;
        for (next, record) in ring.changes.range(id..) {
            if record.after == Some(id) {
                id = *next;
            }
        }
        // The plan may have been dropped, but its changes have consecutive IDs, and every other change
        // has a record of its own.
        let (first, record) = self.records().find_map(|record| match record.verdict {
            Verdict::Applied {
                change: Some(first),
                ..
            } if first <= id => Some((first, record)),
            _ => None,
        })?;
        (first == id || record.action.name == "commit_plan").then_some(record)
    }

    /// Whether another identity requested this change recently.
    pub(super) fn is_news(&self, id: ChangeId) -> bool {
        self.record_of(id).is_some_and(|record| {
            record.action.actor != self.request.actor && self.is_recent(record)
        })
    }

    fn is_recent(&self, record: &Record) -> bool {
        self.state.wall_ms.saturating_sub(record.wall_ms) < RECENT_MS
    }

    /// Describes a node's maintenance, if it is in one.
    pub(super) fn maintenance(&self, node: &NodeId) -> Option<String> {
        let maintenance = self.ring?.maintenance.get(node)?;
        let left_ms = maintenance.until_ms.saturating_sub(self.state.ring_time_ms);
        // An older record belongs to a maintenance that this one has replaced.
        let record = self
            .last(&["maintain_node"], &format!("node={node}"))
            .filter(|record| record.wall_ms >= maintenance.since_ms);
        Some(format!(
            "the maintenance of {node} with {} left{}",
            span(left_ms.next_multiple_of(1_000)),
            self.origin(record)
        ))
    }

    /// Describes the pause, if the ring is paused.
    pub(super) fn pause(&self) -> Option<String> {
        let reason = &self.ring?.paused.as_ref()?.reason;
        Some(self.suspension("the pause", "pause_ring", reason))
    }

    /// Describes the deletion hold, if the ring has one.
    pub(super) fn hold(&self) -> Option<String> {
        let reason = &self.ring?.held.as_ref()?.reason;
        Some(self.suspension("the deletion hold", "hold_ring", reason))
    }

    fn suspension(&self, what: &str, action: &str, reason: &str) -> String {
        let record = self.last(&[action], "enabled=true");
        let origin = self.origin(record);
        if !origin.is_empty() && record.is_some_and(|record| record.action.reason == reason) {
            return format!("{what}{origin}");
        }
        format!("{what} with reason {reason:?}{origin}")
    }

    /// Describes the running repartition, if there is one.
    pub(super) fn repartition(&self) -> Option<String> {
        let running = self.ring?.repartition.as_ref()?;
        let origin = self.origin(self.last(&["convert_ring"], ""));
        let (hash, seed) = (running.hash, running.seed);
        Some(format!(
            "the repartition to hash {hash} and seed {seed}{origin}"
        ))
    }

    /// Describes an identity's revocation, if it is revoked.
    pub(in crate::api::admin) fn revocation(&self, identity: &str) -> Option<String> {
        let revocation = self.state.revocations.identities.get(identity)?;
        let (actor, reason) = (&revocation.actor, &revocation.reason);
        let mut text = format!("the revocation by {actor} at {}", time(revocation.wall_ms));
        if !reason.is_empty() {
            text += &format!(" with reason {reason:?}");
        }
        Some(text)
    }

    /// Describes the last change to the servers if it is recent. Server changes have no request ID, so an
    /// identical request of the same caller counts as a retry.
    pub(in crate::api::admin) fn recent_server_change(&self) -> Option<String> {
        let record = self.last(SERVER_ACTIONS, "");
        self.action(
            record.filter(|record| record.action != *self.request && self.is_recent(record)),
        )
    }

    /// The request, finished or not, to replace server `old` with server `new`.
    pub(in crate::api::admin) fn server_replacement(&self, old: u64, new: u64) -> Option<String> {
        let arguments = [format!("old_id={old}"), format!("id={new}")];
        let record = self.records().find(|record| {
            record.action.name == "replace_server"
                && arguments
                    .iter()
                    .all(|argument| has_argument(record, argument))
        });
        self.action(record)
    }
}

/// A request in the words of its CLI command. Settings keep the audit trail's form.
fn command(action: &Action) -> String {
    let details = action.details.as_str();
    let value = |name: &str| {
        let mut pairs = details.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.find(|pair| pair.0 == name).map_or("", |pair| pair.1)
    };
    let with_settings = |words: &str| match details {
        "" => words.to_owned(),
        _ => format!("{words} ({})", clip(details)),
    };
    let (node, id, endpoint) = (value("node"), value("id"), value("endpoint"));
    let enables = value("enabled") == "true";
    match action.name.as_str() {
        "pause_ring" if enables => "ring pause".to_owned(),
        "pause_ring" => "ring resume".to_owned(),
        "hold_ring" if enables => "ring hold".to_owned(),
        "hold_ring" => "ring unhold".to_owned(),
        "maintain_node" => match value("for_ms").parse() {
            Ok(ms) => format!("node maintain {node} --for {}", span(ms).replace(' ', "")),
            Err(_) => format!("node maintain {node} --end"),
        },
        "forget_node" => format!("node forget {node}"),
        "settle_transition" => "change settle".to_owned(),
        "drop_plan" => format!("plan drop {}", value("plan_id")),
        "restore_identity" => format!("access restore {}", value("identity")),
        "add_server" => format!("cluster add {id}={endpoint}"),
        "remove_server" => format!("cluster remove {id}"),
        "replace_server" => format!("cluster replace {} {id}={endpoint}", value("old_id")),
        "set_server_address" => format!("cluster set-address {id} {endpoint}"),
        "transfer_leadership" => format!("cluster transfer-leader {id}"),
        "init_cluster" => with_settings("cluster init"),
        "create_ring" => with_settings("ring create"),
        "bootstrap_ring" => with_settings("ring bootstrap"),
        "convert_ring" => with_settings("ring convert"),
        "abort_repartition" => "ring convert --abort".to_owned(),
        "adopt_ring" => with_settings("ring recover"),
        "delete_ring" => with_settings("ring delete"),
        "discard_retained" => with_settings("ring discard-retained"),
        name => with_settings(name),
    }
}

fn has_argument(record: &Record, argument: &str) -> bool {
    let any_value = argument.ends_with('=');
    let mut found = record.action.details.split(' ');
    argument.is_empty()
        || found.any(|word| word == argument || (any_value && word.starts_with(argument)))
}

/// Whether a change makes `node` join or leave the ring.
pub(super) fn moves_member(change: &Change, node: &NodeId) -> bool {
    change.joiner() == Some(node) || (removes_members(change) && change.node() == Some(node))
}

/// Whether a change makes members leave the ring.
pub(super) fn removes_members(change: &Change) -> bool {
    matches!(
        change,
        Change::Drain { .. }
            | Change::DrainZone { .. }
            | Change::Remove { .. }
            | Change::Replace { .. }
    )
}

/// Whether a change pins slots to `node` or unpins them.
pub(super) fn changes_pins(change: &Change, node: &NodeId) -> bool {
    matches!(change, Change::Pin { .. } | Change::Unpin { .. }) && change.node() == Some(node)
}

/// A duration as the CLI accepts it.
pub(super) fn span(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

fn time(unix_ms: u64) -> String {
    let seconds = Duration::from_secs(MAX_UNIX_SECONDS.min(unix_ms / 1_000));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + seconds).to_string()
}

fn clip(text: &str) -> String {
    match text.char_indices().nth(MAX_ARGUMENTS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use annulus_membership::{Command, Entry};
    use annulus_ring::FeatureLevel;

    use super::*;

    fn request(id: u32, details: &str) -> Action {
        Action {
            actor: "admin/alice".to_owned(),
            name: "remove_server".to_owned(),
            details: details.to_owned(),
            request_id: Some(RequestId(id.into())),
            ..Action::default()
        }
    }

    fn recorded(action: Action) -> State {
        let mut state = State::new();
        state.feature_level = FeatureLevel(2);
        let verdict = Verdict::DONE;
        let _ = state.apply(&Entry {
            wall_ms: 60_000,
            request_id: None,
            command: Command::Record { action, verdict },
        });
        state
    }

    #[test]
    fn audit_records_are_quoted_only_to_callers_that_may_read_them() {
        let state = recorded(request(1, "id=12"));
        let second = request(2, "id=12");
        let told = |reads_audit| History::new(&state, &second, reads_audit).recent_server_change();
        assert_eq!(
            told(true).unwrap(),
            "cluster remove 12, requested by admin/alice at 1970-01-01T00:01:00Z"
        );
        assert_eq!(told(false), None);
    }

    #[test]
    fn earlier_requests_are_quoted_in_the_words_of_their_commands() {
        for (name, details, expected) in [
            ("pause_ring", "enabled=false", "ring resume"),
            (
                "maintain_node",
                "node=n1 for_ms=end",
                "node maintain n1 --end",
            ),
            (
                "maintain_node",
                "node=n1 for_ms=90000",
                "node maintain n1 --for 1m30s",
            ),
            ("create_ring", "rf=3", "ring create (rf=3)"),
        ] {
            let action = Action {
                name: name.to_owned(),
                ..request(1, details)
            };
            assert_eq!(command(&action), expected);
        }
    }

    #[test]
    fn a_record_is_found_by_a_whole_argument_and_never_by_its_own_retry() {
        let first = request(1, "id=12");
        let state = recorded(first.clone());
        let second = request(2, "");
        let history = History::new(&state, &second, true);
        for (argument, found) in [("id=12", true), ("id=", true), ("id=1", false)] {
            let record = history.last(SERVER_ACTIONS, argument);
            assert_eq!(record.is_some(), found, "{argument}");
        }
        let retry = History::new(&state, &first, true);
        assert!(retry.last(SERVER_ACTIONS, "").is_none());
    }
}
