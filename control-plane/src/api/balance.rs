//! Decodes nodes' samples for the load balancer, and describes what the balancer does.

use annulus_balance::{MAX_REPORTED_SLOTS, Plan, Sample};
use annulus_membership::{
    Held, Reports, RingState,
    balance::{Measure, Mode, Round, Transfer},
    loads::{Activity, EVEN_PERMILLE, LoadReport, Loads, PLAN_HOLD_MS, Sizes, Wait},
};
use annulus_proto::v1;
use annulus_ring::{Epoch, Handle, RingName, Slot};
use bytesize::ByteSize;

/// Decodes a sample, and bounds its size.
pub(super) fn report(load: v1::SlotLoad) -> LoadReport {
    let slots = load.slots.into_iter().map(Slot).zip(load.costs);
    LoadReport {
        sequence: load.sequence,
        sample: Sample {
            window_ms: load.window_ms,
            slots: slots.take(MAX_REPORTED_SLOTS).collect(),
            rest: load.rest,
            fixed: load.fixed,
            requests: load.requests,
            busy_us: load.busy_us,
        },
        unknown: load.unknown,
        immovable: load.immovable,
        sizes: load.sizes.map(sizes),
    }
}

fn sizes(sizes: v1::SlotSizes) -> Sizes {
    let held = |(bytes, keys)| Held { bytes, keys };
    let listed = sizes.bytes.into_iter().zip(sizes.keys).map(held);
    let slots = sizes.slots.into_iter().map(Slot).zip(listed);
    Sizes {
        epoch: Epoch(sizes.epoch),
        slots: slots.take(2 * MAX_REPORTED_SLOTS).collect(),
        rest: held((sizes.rest_bytes, sizes.rest_keys)),
        room_bytes: sizes.room_bytes,
        failed: sizes.failed,
    }
}

/// The value of a quantity that is stored in thousandths.
pub(crate) fn from_thousandths(value: u64) -> f64 {
    value as f64 / 1e3
}

/// The balancer's status. `reports` is `None` on a follower. With `lists_slots`, it names each slot of the plan and of
/// the recent rounds.
pub(super) fn status(
    name: &RingName,
    ring: &RingState,
    reports: Option<&Reports>,
    now_ms: u64,
    lists_slots: bool,
) -> v1::BalanceStatus {
    let settings = ring.balance.settings;
    let mode = match settings.mode {
        Mode::Off => v1::BalanceMode::Off,
        Mode::Suggest => v1::BalanceMode::Suggest,
        Mode::On => v1::BalanceMode::On,
    };
    let by = match ring.balance_measure() {
        _ if ring.capabilities().has_movers => v1::BalanceMeasure::Bytes,
        Measure::Requests => v1::BalanceMeasure::Requests,
        Measure::Bytes => v1::BalanceMeasure::Bytes,
        Measure::Keys => v1::BalanceMeasure::Keys,
    };
    let rounds = ring.balance.rounds.iter();
    let mut status = v1::BalanceStatus {
        mode: mode.into(),
        by: by.into(),
        excluded: excluded(ring),
        every_ms: settings.every_ms,
        rounds: rounds.map(|record| round(record, lists_slots)).collect(),
        ..v1::BalanceStatus::default()
    };
    let Some(loads) = reports.map(Reports::loads) else {
        return status;
    };
    // The reconciler may not have seen a new mode yet.
    let (activity, state_ms) = match (settings.mode, loads.activity()) {
        (Mode::Off, _) => (&Activity::Off, 0),
        (_, Activity::Off) => (&Activity::Measuring, 0),
        (_, activity) => (activity, loads.activity_ms(now_ms)),
    };
    let (state, waiting_for, mut reason) = describe(name, ring, activity, loads);
    if let (Activity::Limited, Some(reports), true) =
        (activity, reports, ring.capabilities().has_movers)
    {
        reason = store_limit(ring, reports.movers.sizes.slot_bytes(now_ms), loads.plan());
    }
    (status.state, status.waiting_for) = (state.to_owned(), waiting_for.to_owned());
    (status.reason, status.state_ms) = (reason, state_ms);
    if let Some(plan) = loads.plan().filter(|_| settings.mode != Mode::Off) {
        add_plan(&mut status, ring, plan, lists_slots);
    }
    status
}

/// Why an uneven external ring has no move.
fn store_limit(ring: &RingState, slot_bytes: &[u64], plan: Option<&Plan>) -> String {
    let largest = ring
        .slots
        .slots()
        .zip(slot_bytes)
        .max_by_key(|(_, bytes)| **bytes);
    let oversized = largest.and_then(|(slot, &bytes)| {
        let owner = ring.by_handle(*ring.slots.list(slot).first()?)?;
        let share = plan?.nodes.iter().find(|load| load.handle == owner.handle)?.share / 1_000;
        (bytes > share).then(|| {
            format!(
                "slot {slot} alone has {}, and the share of {} is {}; a slot cannot be split, so raise that node's weight",
                ByteSize(bytes),
                owner.node_id,
                ByteSize(share)
            )
        })
    });
    let other = "the sizes are uneven, but the slots that would help are pinned, have just moved, or exceed half of the \
        other members' room";
    oversized.unwrap_or_else(|| other.to_owned())
}

fn excluded(ring: &RingState) -> Vec<String> {
    let failures = ring.balance.failures.iter();
    let barred =
        failures.filter(|(_, failure)| failure.bars_receiving() && ring.balances_by_copying());
    barred
        .map(|(node, failure)| {
            let way = if failure.bars_giving() {
                "to or from"
            } else {
                "to"
            };
            format!(
                "the balancer moves no slots {way} {node}, which {}",
                failure.cause
            )
        })
        .collect()
}

fn add_plan(status: &mut v1::BalanceStatus, ring: &RingState, plan: &Plan, lists_slots: bool) {
    let name = |handle: Handle| Some(ring.by_handle(handle)?.node_id.to_string());
    status.skew = Some(from_thousandths(plan.before_permille));
    status.expected_skew = Some(from_thousandths(plan.after_permille));
    status.bound = Some(from_thousandths(plan.bound_permille));
    status.nodes.extend(plan.nodes.iter().filter_map(|node| {
        Some(v1::NodeBalance {
            node: name(node.handle)?,
            load: from_thousandths(node.before),
            expected_load: from_thousandths(node.after),
            share: from_thousandths(node.share),
            slow: node.is_slow,
        })
    }));
    status.nodes.sort_by(|a, b| a.node.cmp(&b.node));
    let moves = plan.moves.iter().filter(|_| lists_slots);
    status.moves.extend(moves.filter_map(|planned| {
        Some(v1::SlotMove {
            slot: planned.slot.0,
            from: name(planned.from)?,
            to: name(planned.to)?,
            load: from_thousandths(planned.load),
        })
    }));
}

fn round(round: &Round, lists_slots: bool) -> v1::BalanceRound {
    let transfers = round.moves.transfers.iter().filter(|_| lists_slots);
    let with_slots = |planned: &Transfer| v1::BalanceTransfer {
        slots: planned.slots.iter().map(|slot| slot.0).collect(),
        ..transfer(round, planned)
    };
    v1::BalanceRound {
        id: round.id,
        at_ms: round.at_ms,
        skew: from_thousandths(round.moves.skew_permille),
        expected_skew: from_thousandths(round.moves.expected_permille),
        planned: round.moves.slot_count() as u32,
        moved: round.moved.len() as u32,
        transfers: transfers.map(with_slots).collect(),
        failure: round
            .failure
            .as_ref()
            .map_or_else(String::new, |(node, cause)| format!("{node} {cause}")),
        dropped_keys: round.dropped_keys.unwrap_or(0),
    }
}

/// A transfer, without its slots.
pub(super) fn transfer(round: &Round, transfer: &Transfer) -> v1::BalanceTransfer {
    v1::BalanceTransfer {
        round: round.id,
        from: transfer.from.to_string(),
        to: transfer.to.to_string(),
        from_ratio: from_thousandths(transfer.from_permille),
        to_ratio: from_thousandths(transfer.to_permille),
        slots: Vec::new(),
    }
}

/// The stable names of the state and of what it waits for, and a sentence.
fn describe(
    name: &RingName,
    ring: &RingState,
    activity: &Activity,
    loads: &Loads,
) -> (&'static str, &'static str, String) {
    let is_by_size = ring.balance_measure() != Measure::Requests;
    let is_bound = loads
        .plan()
        .is_some_and(|plan| plan.bound_permille > EVEN_PERMILLE);
    let (state, reason) = match activity {
        Activity::Waiting(Wait::Unmeasured(node)) if ring.capabilities().has_movers => {
            let reason = format!(
                "no mover has reported the size of {node} lately; run `annulus postgres mover`, or `annulus mover` \
                 with --sizes"
            );
            return ("waiting", "unmeasured", reason);
        }
        Activity::Waiting(Wait::Unmeasured(node)) if loads.lacks_sizes(node) => {
            let reason = format!(
                "node {node} does not report the sizes of its slots; that needs a Redis agent \
                 that may run MEMORY USAGE"
            );
            return ("waiting", "unmeasured", reason);
        }
        Activity::Waiting(wait) => {
            let (waiting_for, reason) = describe_wait(name, ring, wait);
            return ("waiting", waiting_for, reason);
        }
        Activity::Unsupported(reason) => return ("unsupported", "", reason.to_string()),
        Activity::Off => ("off", "slots are balanced by count"),
        Activity::Measuring => (
            "measuring",
            "the next plan follows once the load has been measured",
        ),
        Activity::Idle if is_by_size => ("idle", "there is too little data to judge the sizes"),
        Activity::Idle => ("idle", "there are too few requests to judge the load"),
        Activity::Balanced => ("balanced", "no move is needed"),
        Activity::Full
            if loads
                .plan()
                .is_some_and(|plan| plan.is_idle || plan.before_permille <= EVEN_PERMILLE) =>
        {
            (
                "full",
                "every server is near its memory limit, so the sizes do not show which one needs relief",
            )
        }
        Activity::Full => (
            "full",
            "the load is uneven, but every server below its share is near its memory limit, so a move would lose keys",
        ),
        Activity::Limited if is_bound && is_by_size => (
            "limited",
            "one large slot, or slots that cannot move, exceed a node's share",
        ),
        Activity::Limited if !is_bound && ring.balances_by_copying() => (
            "limited",
            "the load is uneven, but no move that is allowed and fits its receiver's memory would clearly help",
        ),
        Activity::Limited if is_bound => {
            let reason = format!(
                "one hot slot, or load that cannot move, exceeds a node's share; `annulus check {name}` \
                 names hot slots"
            );
            return ("limited", "", reason);
        }
        Activity::Limited => (
            "limited",
            "the load is uneven, but no move that is allowed now would clearly help",
        ),
        Activity::Suggesting => ("suggesting", "the planned moves are not carried out"),
        Activity::Moving => ("moving", "the latest round moves slots"),
    };
    (state, "", reason.to_owned())
}

fn describe_wait(name: &RingName, ring: &RingState, wait: &Wait) -> (&'static str, String) {
    match wait {
        Wait::Change if !ring.founded => ("change", "the ring is not bootstrapped".to_owned()),
        Wait::Change => (
            "change",
            "a change is being planned, or is queued or running".to_owned(),
        ),
        Wait::Paused => (
            "paused",
            format!("the ring is paused; run `annulus ring resume {name}`"),
        ),
        Wait::Degraded(node) => (
            "degraded",
            format!("node {node} is not healthy; see `annulus check {name}`"),
        ),
        Wait::Unmeasured(node) => (
            "unmeasured",
            format!(
                "node {node} does not report its load by slot; make its service or its clients report it"
            ),
        ),
        Wait::NoCapacity(node) => (
            "capacity",
            format!(
                "node {node} has no declared capacity; set one in the tables file, or report its room_bytes"
            ),
        ),
        Wait::Plan(id) => (
            "plan",
            format!(
                "a move would outdate plan {id}, so moves wait up to {} minutes for its commit; to \
                 continue now, run `annulus plan drop {name} {id}`",
                PLAN_HOLD_MS / 60_000
            ),
        ),
    }
}
