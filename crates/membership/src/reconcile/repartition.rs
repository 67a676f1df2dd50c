//! When a repartition can cut over, and what delays it.

use annulus_ring::Availability;

pub use crate::reports::Progress;
use crate::{
    health::Purpose,
    model::{Repartition, RingCommand, RingState},
    reports::{Reports, current},
};

/// The command that stops the ring for the cutover, once every member is ready.
pub(crate) fn next_step(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let session = ring.repartition.as_ref()?.session;
    let ready = ring.members.values().all(|member| {
        let report = current(ring, reports, &member.node_id);
        reports.health(ring, member).allows(Purpose::Sealing)
            && report.is_some_and(|report| report.is_synced(session, ring.epoch))
    });
    (ready && ring.batches.is_empty() && reports.stops.retry_in_ms(now_ms) == 0)
        .then_some(RingCommand::BeginCutover { session })
}

/// The progress of all nodes together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The current phase: "copying", "verifying", "catching_up" or "stopped".
    pub phase: &'static str,
    /// The share of slots copied, from 0 to 100.
    pub copied_percent: u32,
    /// The share of slots verified, from 0 to 100.
    pub verified_percent: u32,
    /// Payload bytes received.
    pub copied_bytes: u64,
}

/// Sums up the members' reports. `reports` is `None` on a follower.
#[must_use]
pub fn summary(ring: &RingState, running: &Repartition, reports: Option<&Reports>) -> Summary {
    let slots = ring.slots.slot_count() as u64;
    let all = ring.members.keys().filter_map(|node| {
        let progress = current(ring, reports?, node)?.repartition.as_ref()?;
        (progress.session == running.session).then_some(progress)
    });
    let percent = |of: fn(&Progress) -> u32| {
        let done: u64 = all
            .clone()
            .map(|progress| slots.min(of(progress).into()))
            .sum();
        (done * 100 / (slots * ring.members.len() as u64).max(1)) as u32
    };
    let copied_percent = percent(|progress| progress.copied_slots);
    let verified_percent = percent(|progress| progress.verified_slots);
    Summary {
        phase: match (copied_percent, verified_percent) {
            _ if ring.conversion.is_some() => "stopped",
            (100, 100) => "catching_up",
            (100, _) => "verifying",
            _ => "copying",
        },
        copied_percent,
        verified_percent,
        copied_bytes: all.fold(0, |sum, progress| sum.saturating_add(progress.copied_bytes)),
    }
}

/// The most nodes that [`obstacles`] names.
const MAX_NAMED_NODES: usize = 5;

/// What delays a repartition besides its own work, one sentence each.
#[must_use]
pub fn obstacles(ring: &RingState, reports: &Reports, now_ms: u64) -> Vec<String> {
    let (mut down, mut absent, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    for (node, member) in &ring.members {
        let is_down = member.availability == Availability::Down;
        match current(ring, reports, node).filter(|report| report.linked) {
            None if is_down => down.push(format!(
                "the repartition waits for {node}, which is down; restart it, or run \
                 `annulus ring convert RING --abort`"
            )),
            None => absent.push(format!(
                "{node} is not connected to the current leader, so its progress is not counted"
            )),
            Some(_) if is_down => {
                down.push(format!("the cutover waits for {node} to be marked up"))
            }
            Some(report) => {
                let progress = report
                    .repartition
                    .iter()
                    .filter(|progress| !progress.error.is_empty());
                errors.extend(
                    progress.map(|progress| format!("repartition on {node}: {}", progress.error)),
                );
            }
        }
    }
    // An absent node makes every other node report an error, so show errors only if no node is absent.
    down.append(&mut absent);
    let mut sentences = if down.is_empty() { errors } else { down };
    if let more @ 1.. = sentences.len().saturating_sub(MAX_NAMED_NODES) {
        sentences.truncate(MAX_NAMED_NODES);
        sentences.push(format!("{more} more node(s) delay the repartition"));
    }
    let retry_ms = reports.stops.retry_in_ms(now_ms);
    if retry_ms > 0 {
        sentences.push(format!(
            "a member did not stop in time for the cutover; the next attempt is in {} s",
            retry_ms.div_ceil(1000)
        ));
    }
    sentences
}
