//! The conditions that follow from a status's counts and from its members' states.

use annulus_membership::{condition::Code, external::Task};
use annulus_proto::v1::{
    Availability, BalanceMode, ChangeState, Condition, NodeStatus, RingStatus,
    Severity::{self, Critical, Notice, Warning},
};

use super::{Times, has, members, mode, moves, with_code};
use crate::names::{BalanceState, BalanceWait, Liveness};

const STUCK_AFTER_MS: u64 = 5 * 60_000;
/// A mover need not report progress within a task, so a large copy can look like one that hangs.
const COPY_STUCK_AFTER_MS: u64 = 60 * 60_000;
/// How many rounds the balancer may wait for a member's load.
const MAX_UNMEASURED_ROUNDS: u64 = 3;
/// The shortest such wait that is reported. A restarted node needs a few seconds for its first sample.
const MIN_UNMEASURED_MS: u64 = 30_000;

fn condition(severity: Severity, code: Code, node: &str, message: String) -> Condition {
    Condition {
        code: code.as_str().to_owned(),
        severity: severity.into(),
        node: node.to_owned(),
        message,
        ..Condition::default()
    }
}

pub(super) fn conditions(ring: &RingStatus, times: Option<Times>) -> Vec<Condition> {
    let mut found = unlisted(ring);
    if ring.recovery.is_some() {
        return found;
    }
    if ring.founded {
        found.extend(slots(ring));
    } else {
        let message = "the ring has no members".to_owned();
        found.push(condition(Warning, Code::NotBootstrapped, "", message));
    }
    for node in members::current(ring) {
        member(ring, node, &mut found);
    }
    services(ring, &mut found);
    balancer(ring, &mut found);
    found.extend(times.and_then(|times| stuck(ring, times)));
    found
}

/// The conditions that other fields show, unless they are listed. A recovery has none until the log records it.
fn unlisted(ring: &RingStatus) -> Vec<Condition> {
    let obstacle = ring
        .repartition
        .as_ref()
        .and_then(|repartition| repartition.waiting_for.first());
    let candidates = match &ring.recovery {
        Some(reason) => vec![(Critical, Code::RingRecovery, Some(reason))],
        None => vec![
            (Warning, Code::RingPaused, ring.paused.as_ref()),
            (Warning, Code::DeletionHeld, ring.held.as_ref()),
            (
                Warning,
                Code::RepartitionBlocked,
                obstacle.filter(|_| ring.paused.is_none()),
            ),
        ],
    };
    candidates
        .into_iter()
        .filter(|(_, code, _)| with_code(ring, *code).next().is_none())
        .filter_map(|(severity, code, reason)| Some(condition(severity, code, "", reason?.clone())))
        .collect()
}

fn slots(ring: &RingStatus) -> impl Iterator<Item = Condition> {
    // A Redis server goes on serving when its agent stops.
    let unavailable = match mode(ring).capabilities().recovers_lost_servers {
        true => "may take no writes",
        false => "take no writes",
    };
    [
        (
            ring.unavailable_ranges(),
            Critical,
            Code::SlotsUnavailable,
            unavailable,
        ),
        (
            ring.degraded_ranges(),
            Warning,
            Code::SlotsDegraded,
            "have a replica that is down",
        ),
        (
            ring.short_ranges,
            Warning,
            Code::UnderReplicated,
            "have fewer replicas than the replication factor",
        ),
        (
            ring.unspread_ranges,
            Warning,
            Code::ZoneSpread,
            "span fewer zones than possible",
        ),
    ]
    .into_iter()
    .filter(|(slot_count, ..)| *slot_count > 0)
    .map(|(slot_count, severity, code, problem)| Condition {
        slot_count,
        ..condition(
            severity,
            code,
            "",
            format!("{slot_count} slot(s) {problem}"),
        )
    })
}

fn member(ring: &RingStatus, node: &NodeStatus, found: &mut Vec<Condition>) {
    let (name, endpoint) = (node.node_id.as_str(), &node.endpoint);
    let mut add = |severity, code, message| found.push(condition(severity, code, name, message));
    if !mode(ring).capabilities().has_agents {
        if node.availability() == Availability::Down {
            add(
                Warning,
                Code::NodeDown,
                format!("{name} at {endpoint} is marked down"),
            );
        }
        return;
    }
    let is_listed = has(ring, Code::DiskStalled, name) || has(ring, Code::NodeProblem, name);
    if let Some(problem) = &node.problem
        && !is_listed
        && !members::is_excused(ring, node)
    {
        add(
            Warning,
            Code::ProblemReported,
            format!("{name} reports: {problem}"),
        );
    }
    if let Some(loss) = &node.data_loss {
        add(
            Critical,
            Code::DataLoss,
            format!("{name} may have lost acknowledged writes: {loss}"),
        );
    }
    if members::is_away(node) {
        let slots = node.replica_ranges;
        let message =
            format!("{name} is stopped for maintenance, so {slots} slot(s) lack a replica");
        add(Warning, Code::ReplicaAway, message);
    }
    if node.maintenance_left_ms.is_some() {
        return;
    }
    if members::is_presumed_up(node) {
        let message = format!("{name} at {endpoint} has sent no heartbeat to the current leader");
        return add(Warning, Code::NodeNoHeartbeat, message);
    }
    let liveness = members::liveness(node);
    let code = match liveness {
        Liveness::Up => return,
        Liveness::Suspect => Code::NodeSuspect,
        Liveness::Recovering if has(ring, Code::NodeRecovering, name) => return,
        Liveness::Recovering => Code::NodeRecovering,
        Liveness::Down | Liveness::Maintenance | Liveness::Other(_) => Code::NodeDown,
    };
    add(Warning, code, format!("{name} at {endpoint} is {liveness}"));
}

fn services(ring: &RingStatus, found: &mut Vec<Condition>) {
    for loss in &ring.state_losses {
        let cause = match loss.removed {
            true => "was removed",
            false => "restarted without a drain",
        };
        let message = format!(
            "{} slot(s) started empty, because {} {cause}",
            loss.slots, loss.node
        );
        found.push(Condition {
            slot_count: loss.slots,
            since_ms: Some(loss.at_ms),
            ..condition(Warning, Code::StateLost, &loss.node, message)
        });
    }
    if let Some(first) = ring.unchecked_websockets.first() {
        let message = format!(
            "{} service(s), such as {first}, have no grace, so their WebSockets can use keys that another node owns",
            ring.unchecked_websockets.len()
        );
        found.push(condition(
            Warning,
            Code::WebsocketsUnchecked,
            first,
            message,
        ));
    }
}

fn balancer(ring: &RingStatus, found: &mut Vec<Condition>) {
    let Some(balance) = ring
        .balance
        .as_ref()
        .filter(|balance| balance.mode() == BalanceMode::On)
    else {
        return;
    };
    let mut warn = |code, message| found.push(condition(Warning, code, "", message));
    let reason = &balance.reason;
    let limit_ms = balance
        .every_ms
        .saturating_mul(MAX_UNMEASURED_ROUNDS)
        .max(MIN_UNMEASURED_MS);
    if BalanceState::of(&balance.state) == BalanceState::Unsupported {
        let message = format!("the balancer is on, but cannot move this ring's slots: {reason}");
        warn(Code::BalanceUnsupported, message);
    } else if BalanceWait::of(&balance.waiting_for) == BalanceWait::Unmeasured
        && balance.state_ms >= limit_ms
    {
        let seconds = balance.state_ms / 1_000;
        let message =
            format!("the balancer has waited {seconds} s for its members' load: {reason}");
        warn(Code::BalanceUnmeasured, message);
    }
    if BalanceWait::of(&balance.waiting_for) == BalanceWait::Capacity {
        warn(
            Code::BalanceUnmeasured,
            format!("the balancer moves nothing: {reason}"),
        );
    }
    for sentence in &balance.excluded {
        warn(Code::BalanceNodeExcluded, sentence.clone());
    }
}

/// Whether the ring has unfinished work that waits neither for a timer nor for a cause with its own condition.
#[must_use]
pub fn is_waiting(ring: &RingStatus) -> bool {
    let mut states = ring.changes.iter().map(|change| change.state());
    let is_unfinished = ring.transition.is_some()
        || ring.batches > 0
        || ring.wave.is_some()
        || ring.transitions_left.is_some()
        || states.any(|state| matches!(state, ChangeState::Queued | ChangeState::Running));
    let is_timed = [Code::Soak, Code::WarmUp]
        .iter()
        .any(|code| with_code(ring, *code).next().is_some());
    let is_blocked = ring
        .repartition
        .iter()
        .any(|repartition| !repartition.waiting_for.is_empty());
    is_unfinished && !is_timed && !is_blocked && ring.paused.is_none()
}

/// The severity of work that has not advanced for `idle_ms`. `limit_ms` replaces the default limits.
#[must_use]
pub fn stall(idle_ms: u64, is_copying: bool, limit_ms: Option<u64>) -> Option<Severity> {
    if idle_ms < limit_ms.unwrap_or(STUCK_AFTER_MS) {
        None
    } else if is_copying && idle_ms < limit_ms.unwrap_or(COPY_STUCK_AFTER_MS) {
        Some(Notice)
    } else {
        Some(Warning)
    }
}

fn stuck(ring: &RingStatus, times: Times) -> Option<Condition> {
    // Progress outside a transition publishes an epoch.
    let idle_ms = ring
        .transition
        .as_ref()
        .and_then(|transition| transition.idle_ms)
        .unwrap_or(times.wall_ms.saturating_sub(times.published_ms));
    let copies = [Task::Copy, Task::CatchUp].map(Task::as_str);
    let is_copying = moves(ring).any(|slot_move| {
        copies.contains(&slot_move.task.as_str())
            && slot_move.token.is_some()
            && slot_move.failures == 0
    });
    let severity = stall(idle_ms, is_copying, None).filter(|_| is_waiting(ring))?;
    let message = format!(
        "the ring's changes have not advanced for {} s",
        idle_ms / 1_000
    );
    Some(Condition {
        since_ms: Some(times.wall_ms.saturating_sub(idle_ms)),
        ..condition(severity, Code::ChangeStuck, "", message)
    })
}
