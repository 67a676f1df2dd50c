//! Shows the progress of a change: a bar on a terminal, plain lines elsewhere.
//!
//! Interrupting the wait leaves the change running.

use crate::output::views::ChangeKind;
use crate::output::views::ChangeState;
use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

pub use annulus_cli_base::output::hints::unreadable_advice;
use annulus_client::{AdminClient, AdminError};
use annulus_membership::condition::Code;
use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;
use indicatif::ProgressBar;

use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    input::{DEFAULT_ENDPOINTS, Global},
    output::{
        hints,
        render::{Output, bar_style, print_notes, size},
        views::{ChangeView, RepartitionView, RingView},
    },
};

/// How often the ring's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between plain lines within one step.
const PLAIN_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the change has ended; Ctrl-C ends only the waiting.
pub async fn wait(global: &Global, admin: &AdminClient, ring: &RingName, change: u64) -> Result {
    let what = format!("change {change} of ring {ring}");
    let next = follow_up_hint(global, ring, &[change]);
    until_ctrl_c(until_ended(admin, ring, change), &what, &next).await
}

/// Awaits `waiting`. On Ctrl-C, fails with the message that `what` continues and the advice `next`.
pub async fn until_ctrl_c<T>(
    waiting: impl Future<Output = Result<T>>,
    what: &str,
    next: &str,
) -> Result<T> {
    tokio::select! {
        ended = waiting => ended,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            Err(Failure::unknown(format!("stopped waiting; {what} continues"), next))
        }
    }
}

/// The commands that follow or abort all of `changes`. A change may depend on earlier ones, so the newest
/// is aborted first.
pub fn follow_up_hint(global: &Global, name: &RingName, changes: &[u64]) -> String {
    let mut changes = changes.to_vec();
    changes.sort_unstable();
    let last = changes.last().copied().unwrap_or(0);
    let all: Vec<String> = changes.iter().rev().map(u64::to_string).collect();
    let endpoints = global.endpoints.join(",");
    let with = if endpoints == DEFAULT_ENDPOINTS {
        String::new()
    } else {
        format!(" --endpoints {endpoints}")
    };
    format!(
        "follow it with `annulus change wait {name} {last}{with}`, or abort it with \
         `annulus change abort {name} {}{with}`",
        all.join(" ")
    )
}

/// Waits until the change of hash, seed or slot count that started at epoch `begun` has taken effect and
/// any realignment has finished. Returns the epoch at which it took effect. Ctrl-C ends only the waiting.
pub async fn wait_until_converted(admin: &AdminClient, ring: &RingName, begun: u64) -> Result<u64> {
    let what = format!("the conversion of ring {ring}");
    let next = format!("follow it with `annulus status {ring}`");
    until_ctrl_c(until_converted(admin, ring, begun), &what, &next).await
}

async fn until_converted(admin: &AdminClient, ring: &RingName, begun: u64) -> Result<u64> {
    let mut meter = None;
    let mut every = tokio::time::interval(POLL_INTERVAL);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        // Keep polling after an error, because another server may respond.
        let status = match ring_view(admin, ring).await {
            Ok(status) => status,
            Err(error) if ring_is_gone(&error) => return Err(error.into()),
            Err(_) => continue,
        };
        if status.converted_epoch.0 > begun {
            if status.transitions_left.is_none() {
                return Ok(status.converted_epoch.0);
            }
            meter
                .get_or_insert_with(Meter::new)
                .show("realignment", ChangeState::Running, &status);
            continue;
        }
        if status.converting_since_epoch.0 != begun {
            return Err(Failure::failed(
                "the conversion was aborted, or a node did not stop serving in time; the ring is \
                 unchanged",
                "check the nodes with `annulus status`, then retry",
            ));
        }
        if let Some(running) = &status.repartition {
            let meter = meter.get_or_insert_with(Meter::new);
            meter.repartition(running, status.paused.is_some());
        }
    }
}

async fn until_ended(admin: &AdminClient, ring: &RingName, change: u64) -> Result {
    let mut meter = Meter::new();
    let mut every = tokio::time::interval(POLL_INTERVAL);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        // Keep polling after an error. The change continues, and another server may respond.
        let status = match ring_view(admin, ring).await {
            Ok(status) => status,
            Err(error) if ring_is_gone(&error) => return Err(error.into()),
            Err(error) => {
                meter.no_answer(change, &error.to_string());
                continue;
            }
        };
        let Some(view) = status.change(change) else {
            return Err(Failure::failed(
                format!("change {change} of ring {ring} is no longer listed"),
                format!("`annulus change list {ring}` lists recent changes"),
            ));
        };
        // A dead joiner leaves with its join, so the removal that ended that join is left with nothing to do.
        let has_left = || {
            status
                .nodes
                .iter()
                .all(|known| known.node != view.node || !known.member)
        };
        if view.kind == ChangeKind::Remove && view.state == ChangeState::Refused && has_left() {
            return Ok(());
        }
        if let Some(end) = ended(view, ring) {
            return end;
        }
        meter.show(&view.sentence(), view.state, &status);
    }
}

/// How those of `changes` that are done fell short, such as by leaving a cache cold.
pub fn shortfalls(ring: &RingView, changes: &[u64]) -> Vec<String> {
    let changes = changes.iter().filter_map(|id| ring.change(*id));
    let short =
        changes.filter(|change| change.state == ChangeState::Done && !change.reason.is_empty());
    let mut reasons = Vec::from_iter(short.map(|change| change.reason.clone()));
    reasons.dedup();
    reasons
}

fn ring_is_gone(error: &AdminError) -> bool {
    matches!(error, AdminError::Refused { name, .. } if name == "UnknownRing")
}

/// The failure of those of `changes` that the leader has aborted, if there are any.
pub fn aborted_by_leader(changes: &[&ChangeView], ring: &RingName) -> Option<Failure> {
    let first = changes
        .iter()
        .find(|change| change.accept_command.is_some())?;
    let (id, sentence, reason) = (first.id, first.sentence(), &first.reason);
    let commands = Vec::from_iter(
        changes
            .iter()
            .filter_map(|change| change.accept_command.as_deref()),
    );
    Some(Failure::failed(
        format!("change {id}, {sentence}, was aborted: {reason}"),
        hints::fill(&unreadable_advice(&commands.join(" && ")), ring.as_str()),
    ))
}

/// The result of a change that has ended.
pub fn ended(change: &ChangeView, ring: &RingName) -> Option<Result> {
    let ChangeView {
        id, state, reason, ..
    } = change;
    let sentence = change.sentence();
    match *state {
        ChangeState::Done => Some(Ok(())),
        ChangeState::Aborted if change.accept_command.is_some() => {
            aborted_by_leader(&[change], ring).map(Err)
        }
        ChangeState::Aborted => Some(Err(Failure::failed(
            match reason.as_str() {
                "" => format!("change {id}, {sentence}, was aborted"),
                _ => format!("change {id}, {sentence}, was aborted, and {reason}"),
            },
            format!("`annulus ring show {ring}` shows whether replicas are still moving back"),
        ))),
        ChangeState::Refused => Some(Err(Failure::refused(
            format!("change {id}, {sentence}: {reason}"),
            "the ring changed after this change was accepted; check `annulus ring show RING`",
        ))),
        _ => None,
    }
}

struct Meter {
    bar: Option<ProgressBar>,
    last: Option<(Instant, String)>,
    /// The unit of the count on a plain line, or `None` to omit the count.
    unit: Option<&'static str>,
}

impl Meter {
    fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            let template = "{spinner} {prefix} [{bar:30}] {pos}/{len}\n  {msg}";
            bar.set_style(bar_style(template));
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        Self {
            bar,
            last: None,
            unit: Some("copies"),
        }
    }

    fn show(&mut self, prefix: &str, state: ChangeState, ring: &RingView) {
        let moving = ring
            .change_transition()
            .filter(|_| state == ChangeState::Running);
        let Some(transition) = moving else {
            let mut message = state.to_string();
            if ring.is_balancing() {
                message.push_str("; waiting for the load balancer's moves to stop");
            } else if state == ChangeState::Running && ring.transitions_left.is_some() {
                message.push_str(&ring.chain_suffix());
                // Between two transitions, the last warning says what delays the next one.
                let delays_nothing = |warning: &String| {
                    (ring.conditions.iter()).any(|condition| {
                        matches!(
                            condition.code(),
                            Some(Code::DrainedNodeDown | Code::NodeAutoRemoved)
                        ) && condition.message == *warning
                    })
                };
                let last = ring
                    .warnings
                    .last()
                    .filter(|warning| !delays_nothing(warning));
                message.extend(last.map(|warning| format!("; {warning}")));
            }
            self.line(prefix, (0, 0), message);
            return;
        };
        let mut message = format!("step {} {}", transition.step, transition.step_name);
        message.push_str(&ring.chain_suffix());
        // Notes about the whole ring come first, and the step's own blockers last.
        if ring.paused.is_some() {
            message.push_str("; the ring is paused");
        } else if let Some(sentence) = transition.waiting_for.last() {
            message.push_str(&format!("; {}", whole_sentence(ring, sentence)));
        }
        let copies = (transition.copied.into(), transition.copies.into());
        self.line(prefix, copies, message);
    }

    fn repartition(&mut self, running: &RepartitionView, paused: bool) {
        let (copied, verified) = (running.copied_percent, running.verified_percent);
        let mut message = format!(
            "{}; {copied}% copied ({}), {verified}% verified",
            running.phase.replace('_', " "),
            size(running.copied_bytes.0)
        );
        if paused {
            message.push_str("; the ring is paused");
        }
        if let Some(blocker) = running.waiting_for.first() {
            message.push_str(&format!("; {blocker}"));
        }
        self.unit = None;
        let percent = u64::from(copied + verified) / 2;
        self.line("repartition", (percent, 100), message);
    }

    fn no_answer(&mut self, change: u64, why: &str) {
        let first = why.lines().next().unwrap_or_default();
        let message = format!("no response yet: {first}");
        self.line(&format!("change {change}"), (0, 0), message);
    }

    fn line(&mut self, prefix: &str, (done, all): (u64, u64), message: String) {
        if let Some(bar) = &self.bar {
            bar.set_prefix(prefix.to_owned());
            bar.set_length(all);
            bar.set_position(done);
            // Put each part on its own line, so that the blocker and its remedy are not truncated.
            bar.set_message(message.replace("; ", "\n  "));
            return;
        }
        let should_print = self.last.as_ref().is_none_or(|(at, last)| {
            *last != message
                && (at.elapsed() >= PLAIN_LINE_INTERVAL || step_of(last) != step_of(&message))
        });
        if should_print {
            let count = self.unit.map(|unit| format!("; {done}/{all} {unit}"));
            eprintln!("{prefix}: {message}{}", count.unwrap_or_default());
            self.last = Some((Instant::now(), message));
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

/// Restores the words "waiting for", which the view strips from the blockers that begin with them.
fn whole_sentence(ring: &RingView, blocker: &str) -> String {
    if ring
        .conditions
        .iter()
        .any(|condition| condition.message == blocker)
    {
        blocker.to_owned()
    } else {
        format!("waiting for {blocker}")
    }
}

fn step_of(message: &str) -> &str {
    message.split(';').next().unwrap_or_default()
}

/// Prints the acceptance message and any notes to standard error. JSON mode prints only the notes.
pub fn print_accepted(global: &Global, sentence: &str, notes: &[String]) {
    if global.output == Output::Table {
        eprintln!("{sentence}");
    }
    print_notes(notes);
}

/// Like [`print_accepted`], for a response that is printed again when its change is done. A table then
/// omits the notes, and JSON still includes them.
pub fn announce(global: &Global, sentence: &str, ring: &RingName, accepted: &mut MutationResponse) {
    print_accepted(global, sentence, &hints::notes(accepted, ring));
    if global.output == Output::Table {
        accepted.notes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{exit::Kind, output::render::Wide};

    fn change(state: ChangeState) -> ChangeView {
        let (kind, node, reason) = (ChangeKind::Join, "n7".to_owned(), "why".to_owned());
        ChangeView {
            id: Wide(3),
            kind,
            node,
            about: String::new(),
            replacement: None,
            state,
            reason,
            dropped: [].into(),
            accept_command: None,
        }
    }

    #[test]
    fn waiting_for_a_change_fails_if_the_change_is_aborted_or_refused() {
        let users: RingName = "users".parse().expect("a name");
        assert!(ended(&change(ChangeState::Queued), &users).is_none());
        assert!(ended(&change(ChangeState::Running), &users).is_none());
        assert!(matches!(
            ended(&change(ChangeState::Done), &users),
            Some(Ok(()))
        ));
        let kind = |state| {
            ended(&change(state), &users)
                .expect("ended")
                .expect_err("bad")
                .kind()
        };
        assert_eq!(kind(ChangeState::Aborted), Kind::Failed);
        assert_eq!(kind(ChangeState::Refused), Kind::Refused);
    }
}
