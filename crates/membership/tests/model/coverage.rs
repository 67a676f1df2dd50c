//! Counts what a run has exercised: state changes, failures at each step, and each kind of rejection. A
//! run proves nothing about cases that it never reached.

use std::{collections::BTreeMap, fmt::Write};

use annulus_membership::{
    BatchFault, Change, ChangePhase, Command, EvidenceFault, HandOver, Outcome, PermitFault,
    Rejection, RingCommand, RingState, TargetFault,
};
use annulus_ring::{Step, admission::Intent, forward::Next};

use super::{balance::rules, invariants::Seen, variants};

/// A state change: the old state, the command, and the new state.
pub type Edge = (String, String, String);

/// Rejections that no command can cause now, with the reason. The run fails if it sees one.
const UNREACHABLE: &[(&str, &str)] = &[
    ("NotActive", "no rule gives it; kept since logs may hold it"),
    (
        "Assign",
        "preflight and founding leave the assigner no reason",
    ),
    (
        "BadTarget/UnknownHandle",
        "an unknown handle is not eligible",
    ),
];

/// Commands that are always rejected.
const NEVER_ACCEPTED: &[(&str, &str)] = &[];

/// Commands and rejections that the main run leaves to the restore and balancer episodes, to the models of
/// exclusive and external rings, to `tests/lifecycle/{audit,auto_removals,cache_balance,cache_drops,cache_faults,exclusive,foreign_keys,problems,recovery,refill,salvage,warm_up}.rs`, and to the API's handshake.
const TESTED_ELSEWHERE: &str = "RetireServer SetTimes Forget Delete BeginRecovery Adopt Recovering \
    NotRecovering NodesAbsent CannotAdopt AbandonedHistory RingDeleted RingHasMembers StillMember \
    UnknownNode TimeTooLong Audited Record RevokeIdentity RestoreIdentity LocksOut TooManyRevoked \
    NotRevoked Reassign NotForExclusive ExclusiveUnsupported SetBalance Balance CannotBalance \
    BadRoundLength AbortRound AcceptUnreadable KeepForeignKeys AbortUnreadable RefuseJoin ForeignKeys PromoteIncoming \
    Requested SetSelfService RenewTerms Evacuate RecordCold Refill Salvage RestoresEmptiedNode \
    External NotForExternal NotExternal AddressDiffers AlreadyDeclared StopUnconfirmed StillOwner \
    NotReplica StaleTerm UnknownMove TaskUnavailable StaleToken BadTask BadMap SetWarmUp SetKeepOnRestart \
    RequestIdReused SetLoss";

fn is_required(name: &str) -> bool {
    !TESTED_ELSEWHERE.split(' ').any(|other| other == name)
}

/// A kind of failure that the model injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    GainerDies,
    SourceDies,
    LoserDies,
    BystanderDies,
    Returns,
    DiskEmptied,
    SecondProcess,
    LinkLost,
    LeaderChanges,
    DeposedSpeaks,
    LateReport,
    RepeatedReport,
    LostReport,
    LateCommand,
    ForgedCommand,
    Paused,
}

impl Failure {
    pub const ALL: [Self; 16] = [
        Self::GainerDies,
        Self::SourceDies,
        Self::LoserDies,
        Self::BystanderDies,
        Self::Returns,
        Self::DiskEmptied,
        Self::SecondProcess,
        Self::LinkLost,
        Self::LeaderChanges,
        Self::DeposedSpeaks,
        Self::LateReport,
        Self::RepeatedReport,
        Self::LostReport,
        Self::LateCommand,
        Self::ForgedCommand,
        Self::Paused,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::GainerDies => "gainer dies",
            Self::SourceDies => "source dies",
            Self::LoserDies => "loser dies",
            Self::BystanderDies => "another dies",
            Self::Returns => "same life returns",
            Self::DiskEmptied => "disk emptied",
            Self::SecondProcess => "second process",
            Self::LinkLost => "link lost",
            Self::LeaderChanges => "leader changes",
            Self::DeposedSpeaks => "deposed leader speaks",
            Self::LateReport => "late, reordered report",
            Self::RepeatedReport => "repeated report",
            Self::LostReport => "lost report",
            Self::LateCommand => "late command",
            Self::ForgedCommand => "forged command",
            Self::Paused => "paused",
        }
    }

    /// Whether this failure is possible at `step`. Roles such as incoming replica need a running
    /// transition.
    fn can_be_at(self, step: Option<Step>) -> bool {
        match self {
            Self::GainerDies | Self::SourceDies | Self::LoserDies => step.is_some(),
            Self::BystanderDies
            | Self::Returns
            | Self::DiskEmptied
            | Self::SecondProcess
            | Self::LinkLost
            | Self::LeaderChanges
            | Self::DeposedSpeaks
            | Self::LateReport
            | Self::RepeatedReport
            | Self::LostReport
            | Self::LateCommand
            | Self::ForgedCommand
            | Self::Paused => true,
        }
    }
}

/// The table's columns: no transition, then each step.
fn columns() -> impl Iterator<Item = Option<Step>> {
    std::iter::once(None).chain(Step::ALL.into_iter().map(Some))
}

fn step_name(step: Option<Step>) -> &'static str {
    step.map_or("none", Step::as_str)
}

#[derive(Clone, Default)]
pub struct Coverage {
    pub moves: u64,
    /// Moves that led to at least one accepted entry.
    pub accepted_moves: u64,
    pub entries: u64,
    pub accepted: u64,
    /// For each kind of move: how often it was drawn, and how often it led to an accepted entry.
    pub verbs: BTreeMap<&'static str, (u64, u64)>,
    pub node_edges: BTreeMap<Edge, u64>,
    pub step_edges: BTreeMap<Edge, u64>,
    /// The state changes of repartitions and of transitions with one replica.
    phase_edges: BTreeMap<Edge, u64>,
    /// The number of restores, by the transition step at which the ring was recovered.
    pub restores: BTreeMap<Option<Step>, u64>,
    /// What the load balancer did, and the rules by which its commands were rejected.
    pub balancer: BTreeMap<String, u64>,
    /// What nodes did without a leader.
    pub outages: BTreeMap<&'static str, u64>,
    failures: BTreeMap<(Failure, Option<Step>), u64>,
    rejections: BTreeMap<String, u64>,
    pub commands: BTreeMap<String, (u64, u64)>,
    /// How often each kind of change entered each step.
    changes: BTreeMap<(&'static str, Step), u64>,
    /// Client requests by kind: how many were served, and how many failed.
    requests: BTreeMap<&'static str, (u64, u64)>,
    /// How often clients took each retry action after a failed attempt.
    nexts: BTreeMap<&'static str, u64>,
}

const REQUESTS: [&str; 3] = ["write", "exact read", "any read"];

const NEXTS: [&str; 7] = [
    "reroute",
    "pause",
    "pause for news",
    "await",
    "other",
    "hinted",
    "give up",
];

impl Coverage {
    pub fn failure(&mut self, failure: Failure, step: Option<Step>) {
        *self.failures.entry((failure, step)).or_default() += 1;
    }

    /// Counts the outcome of a client's request.
    pub fn request(&mut self, intent: Intent, is_served: bool) {
        let name = match intent {
            Intent::Write => "write",
            Intent::ReadExact => "exact read",
            Intent::ReadAny => "any read",
        };
        let (served, given_up) = self.requests.entry(name).or_default();
        *served += u64::from(is_served);
        *given_up += u64::from(!is_served);
    }

    /// Counts a client's retry action.
    pub fn next(&mut self, next: Next) {
        let name = match next {
            Next::Reroute => "reroute",
            Next::Pause => "pause",
            Next::PauseForNews => "pause for news",
            Next::Await(_) => "await",
            Next::Other => "other",
            Next::Hinted => "hinted",
            Next::GiveUp => "give up",
        };
        *self.nexts.entry(name).or_default() += 1;
    }

    pub fn rejection(&mut self, rejection: &Rejection) {
        *self
            .rejections
            .entry(rejection_name(rejection))
            .or_default() += 1;
    }

    pub fn entry(&mut self, seen: &Seen<'_>) {
        self.entries += 1;
        if seen.is_repeated() {
            return;
        }
        self.balancing(seen);
        let name = command_name(&seen.entry.command);
        let (accepted, refused) = self.commands.entry(name.clone()).or_default();
        match &seen.effect.outcome {
            Outcome::Applied(_) => {
                *accepted += 1;
                self.accepted += 1;
            }
            Outcome::Rejected(rejection) => {
                *refused += 1;
                self.rejection(rejection);
                return;
            }
        }
        if let Some((before, after)) = seen.rings()
            && seen.done().is_some()
        {
            self.edges(before, after, &name);
            self.phases(before, after, &name);
            self.refused_later(before, after);
        }
    }

    pub fn outage(&mut self, row: &'static str) {
        *self.outages.entry(row).or_default() += 1;
    }

    pub fn count_balancer(&mut self, row: &str) {
        *self.balancer.entry(row.to_owned()).or_default() += 1;
    }

    fn balancing(&mut self, seen: &Seen<'_>) {
        let Some((before, after)) = seen.rings() else {
            return;
        };
        if let Command::Ring { command, .. } = &seen.entry.command
            && let Some(row) = rules::rejection_row(seen.before, before, command)
        {
            self.count_balancer(&row);
        }
        let (was, is) = (&before.balance, &after.balance);
        (was.moved..is.moved).for_each(|_| self.count_balancer("move"));
        if is.last_round > was.last_round {
            self.count_balancer("round");
            let last = was.rounds.back();
            if last.is_some_and(|round| round.moved.len() < round.moves.slot_count()) {
                self.count_balancer("unfinished round");
            }
        }
    }

    /// Counts queued changes that this entry rejected.
    fn refused_later(&mut self, before: &RingState, after: &RingState) {
        for (id, record) in &after.changes {
            let ChangePhase::Refused(rejection) = &record.phase else {
                continue;
            };
            let was_open = before.changes.get(id).is_some_and(|was| !was.phase.ended());
            if was_open {
                self.rejection(rejection);
            }
        }
    }

    fn edges(&mut self, before: &RingState, after: &RingState, by: &str) {
        let by = by.split('/').next().unwrap_or(by);
        if !is_required(by) {
            return;
        }
        for (node, is) in &after.members {
            let was = before.members.get(node).map(|member| member.state);
            if was != Some(is.state) {
                let from = was.map_or("-", annulus_ring::MemberState::as_str);
                edge(&mut self.node_edges, from, by, is.state.as_str());
            }
        }
        for (node, was) in &before.members {
            if !after.members.contains_key(node) {
                let leaves = was.state == annulus_ring::MemberState::Draining;
                let to = if leaves { "removed" } else { "gone" };
                edge(&mut self.node_edges, was.state.as_str(), by, to);
            }
        }
        let (was, is) = (&before.transition, &after.transition);
        let step = |running: &Option<annulus_membership::TransitionState>| {
            running.as_ref().map(|transition| transition.step)
        };
        if step(was) == step(is) {
            return;
        }
        let ended = if step(was) == Some(Step::Switched) {
            "settled"
        } else {
            "aborted"
        };
        let to = step(is).map_or(ended, Step::as_str);
        edge(
            &mut self.step_edges,
            step(was).map_or("-", Step::as_str),
            by,
            to,
        );
        if let Some(transition) = is {
            for id in &transition.changes {
                let kind = after.changes[id].change.kind();
                *self.changes.entry((kind, transition.step)).or_default() += 1;
            }
        }
    }

    fn phases(&mut self, before: &RingState, after: &RingState, by: &str) {
        let by = by.split('/').next().unwrap_or(by);
        let mut note = |from, to| edge(&mut self.phase_edges, from, by, to);
        let step = after.transition.as_ref().map(|transition| transition.step);
        let proven = |ring: &RingState| ring.cutover.map(|cutover| cutover.proven);
        match (phase(before), phase(after)) {
            (Some(was @ ("sealed" | "moved")), is) if is != Some(was) => {
                note(was, step.map_or("ended", Step::as_str));
            }
            (Some(was), None) if before.cutover == after.cutover => note(was, "canceled"),
            (Some(was), None) => note(was, "cut over"),
            (Some(was), Some(is)) if was != is => note(was, is),
            (Some(was), _) if before.reigns != after.reigns => note(was, "new owner"),
            _ if (proven(before), proven(after)) == (Some(false), Some(true)) => {
                note("cut over", "proven");
            }
            _ => {}
        }
        match (before.config.replication.rf, after.config.replication.rf) {
            (1, 2..) => note("rf 1", "more"),
            (2.., 1) => note("more", "rf 1"),
            _ => {}
        }
    }

    pub fn restored(&mut self, ring: &RingState) {
        if let Some(phase) = phase(ring) {
            edge(&mut self.phase_edges, phase, "Adopt", "restored");
        }
    }

    /// How often a rejection, or a state change of a repartition or of a transition with one replica, was
    /// seen.
    pub fn count(&self, row: &str) -> u64 {
        let mut edges = self.phase_edges.iter();
        let edge = edges.find(|((from, by, to), _)| format!("{from} --{by}--> {to}") == row);
        let count = edge.map(|(_, count)| count).or(self.rejections.get(row));
        count.copied().unwrap_or_default()
    }

    pub fn add(&mut self, other: Self) {
        fn sum<K: Ord>(to: &mut BTreeMap<K, u64>, from: BTreeMap<K, u64>) {
            for (key, count) in from {
                *to.entry(key).or_default() += count;
            }
        }
        fn sum_both<K: Ord>(to: &mut BTreeMap<K, (u64, u64)>, from: BTreeMap<K, (u64, u64)>) {
            for (key, (first, second)) in from {
                let both = to.entry(key).or_default();
                both.0 += first;
                both.1 += second;
            }
        }
        self.moves += other.moves;
        self.accepted_moves += other.accepted_moves;
        self.entries += other.entries;
        self.accepted += other.accepted;
        sum_both(&mut self.verbs, other.verbs);
        sum(&mut self.node_edges, other.node_edges);
        sum(&mut self.step_edges, other.step_edges);
        sum(&mut self.phase_edges, other.phase_edges);
        sum(&mut self.restores, other.restores);
        sum(&mut self.balancer, other.balancer);
        sum(&mut self.outages, other.outages);
        sum(&mut self.failures, other.failures);
        sum(&mut self.rejections, other.rejections);
        sum_both(&mut self.commands, other.commands);
        sum(&mut self.changes, other.changes);
        sum_both(&mut self.requests, other.requests);
        sum(&mut self.nexts, other.nexts);
    }

    /// The rows seen fewer than `least` times, and the rows that were seen but should be unreachable.
    pub fn missing(&self, least: u64) -> Vec<String> {
        let mut missing = Vec::new();
        let mut need = |what: String, count: u64| {
            if count < least {
                missing.push(format!("{what}: {count}"));
            }
        };
        for (name, edges) in [("node", &self.node_edges), ("step", &self.step_edges)] {
            for ((from, by, to), count) in edges {
                need(format!("{name} {from} --{by}--> {to}"), *count);
            }
        }
        for failure in Failure::ALL {
            for step in columns().filter(|step| failure.can_be_at(*step)) {
                let count = self.failures.get(&(failure, step)).copied();
                let what = format!("{} at {}", failure.as_str(), step_name(step));
                need(what, count.unwrap_or_default());
            }
        }
        for name in REQUESTS {
            let (served, given_up) = self.requests.get(name).copied().unwrap_or_default();
            need(format!("{name} served"), served);
            need(format!("{name} given up"), given_up);
        }
        for name in NEXTS {
            let count = self.nexts.get(name).copied().unwrap_or_default();
            need(format!("clients: {name}"), count);
        }
        for name in rejections().into_iter().filter(|name| is_required(name)) {
            let count = self.rejections.get(&name).copied().unwrap_or_default();
            match UNREACHABLE.iter().find(|(known, _)| *known == name) {
                Some(_) if count == 0 => {}
                Some(_) => need(format!("{name} is called unreachable, and was seen"), 0),
                None => need(format!("rejection {name}"), count),
            }
        }
        for name in commands().into_iter().filter(|name| is_required(name)) {
            let accepted = self.commands.get(&name).map_or(0, |both| both.0);
            match NEVER_ACCEPTED.iter().find(|(known, _)| *known == name) {
                Some(_) if accepted == 0 => {}
                Some(_) => need(format!("{name} is never accepted, and was"), 0),
                None => need(format!("accepted {name}"), accepted),
            }
        }
        missing
    }

    /// The full coverage table as text.
    pub fn table(&self) -> String {
        let mut text = String::new();
        let line = &mut text;
        for (name, edges) in [
            ("node states", &self.node_edges),
            ("steps", &self.step_edges),
            ("repartitions and single replicas", &self.phase_edges),
        ] {
            writeln!(line, "\n-- legal edges of {name}").unwrap();
            for ((from, by, to), count) in edges {
                let edge = format!("{from} --{by}--> {to}");
                writeln!(line, "{edge:<58} {count:>8}").unwrap();
            }
        }
        writeln!(line, "\n-- failures by step").unwrap();
        write!(line, "{:<23}", "").unwrap();
        columns().for_each(|step| write!(line, "{:>13}", step_name(step)).unwrap());
        line.push('\n');
        for failure in Failure::ALL {
            write!(line, "{:<23}", failure.as_str()).unwrap();
            for step in columns() {
                match self.failures.get(&(failure, step)) {
                    None if !failure.can_be_at(step) => write!(line, "{:>13}", "-").unwrap(),
                    count => write!(line, "{:>13}", count.copied().unwrap_or_default()).unwrap(),
                }
            }
            line.push('\n');
        }
        writeln!(line, "\n-- changes that were at a step").unwrap();
        for kind in variants::of::<Change>() {
            let kind = kind.to_lowercase();
            write!(line, "{kind:<23}").unwrap();
            for step in columns() {
                let find = |step| {
                    let mut found = self.changes.iter();
                    found.find(|((name, at), _)| name.replace(' ', "") == kind && *at == step)
                };
                let count = step.and_then(find).map_or(0, |(_, count)| *count);
                write!(line, "{count:>13}").unwrap();
            }
            line.push('\n');
        }
        writeln!(line, "\n-- requests of clients: served, given up").unwrap();
        for (name, (served, given_up)) in &self.requests {
            writeln!(line, "{name:<40} {served:>9} {given_up:>9}").unwrap();
        }
        writeln!(line, "\n-- what clients did after an attempt that failed").unwrap();
        for (name, count) in &self.nexts {
            writeln!(line, "{name:<40} {count:>9}").unwrap();
        }
        writeln!(line, "\n-- commands: accepted, refused").unwrap();
        for name in commands() {
            let (accepted, refused) = self.commands.get(&name).copied().unwrap_or_default();
            writeln!(line, "{name:<40} {accepted:>9} {refused:>9}").unwrap();
        }
        writeln!(line, "\n-- rejections").unwrap();
        for name in rejections() {
            let count = self.rejections.get(&name).copied().unwrap_or_default();
            let why = UNREACHABLE.iter().find(|(known, _)| *known == name);
            let why = why.map_or(String::new(), |(_, why)| format!("  ({why})"));
            writeln!(line, "{name:<40} {count:>9}{why}").unwrap();
        }
        writeln!(line, "\n-- moves: drawn, with an accepted entry").unwrap();
        for (verb, (drawn, accepted)) in &self.verbs {
            writeln!(line, "{verb:<40} {drawn:>9} {accepted:>9}").unwrap();
        }
        text
    }

    /// A one-line summary of the run's size.
    pub fn sum(&self) -> String {
        let percent = |part: u64, whole: u64| 100 * part / whole.max(1);
        format!(
            "{} steps, {} % accepted; {} entries, {} % accepted",
            self.moves,
            percent(self.accepted_moves, self.moves),
            self.entries,
            percent(self.accepted, self.entries),
        )
    }
}

/// The current phase of a repartition, or of the switch of a single replica.
fn phase(ring: &RingState) -> Option<&'static str> {
    if ring.repartition.is_some() {
        return Some(ring.conversion.as_ref().map_or("copying", |_| "stopped"));
    }
    match ring
        .transition
        .as_ref()
        .filter(|_| ring.seals_at_switch())?
        .step
    {
        Step::Joint => Some("sealed"),
        Step::Switched => Some("moved"),
        _ => None,
    }
}

fn edge(edges: &mut BTreeMap<Edge, u64>, from: &str, by: &str, to: &str) {
    let edge = (from.to_owned(), by.to_owned(), to.to_owned());
    *edges.entry(edge).or_default() += 1;
}

fn with_fault(rejection: &str, fault: &impl std::fmt::Debug) -> String {
    format!("{rejection}/{}", variants::name(fault))
}

/// The rejection's name, followed by the name of its fault if it has one.
pub fn rejection_name(rejection: &Rejection) -> String {
    match rejection {
        Rejection::BadTarget { reason, .. } => with_fault("BadTarget", reason),
        Rejection::Evidence { reason } => with_fault("Evidence", reason),
        Rejection::BadWave { reason, .. } => with_fault("BadWave", reason),
        Rejection::NotPermitted { reason, .. } => with_fault("NotPermitted", reason),
        other => variants::name(other),
    }
}

/// The names of all rejections. A rejection that carries a fault is listed once per fault.
fn rejections() -> Vec<String> {
    let with = |name: &str, faults: &[&str]| -> Vec<String> {
        faults
            .iter()
            .map(|fault| format!("{name}/{fault}"))
            .collect()
    };
    let names = variants::of::<Rejection>()
        .iter()
        .flat_map(|name| match *name {
            "BadTarget" => with(name, variants::of::<TargetFault>()),
            "Evidence" => with(name, variants::of::<EvidenceFault>()),
            "BadWave" => with(name, variants::of::<BatchFault>()),
            "NotPermitted" => with(name, variants::of::<PermitFault>()),
            name => vec![name.to_owned()],
        });
    names.collect()
}

/// The names of all commands. Changes and handovers are listed once per kind.
fn commands() -> Vec<String> {
    let with = |name: &str, kinds: &[&str]| -> Vec<String> {
        kinds.iter().map(|kind| format!("{name}/{kind}")).collect()
    };
    let mut names: Vec<String> = variants::of::<Command>()
        .iter()
        .filter(|name| **name != "Ring")
        .map(ToString::to_string)
        .collect();
    names.extend(
        variants::of::<RingCommand>()
            .iter()
            .flat_map(|name| match *name {
                "Change" => with(name, variants::of::<Change>()),
                "HandOver" => with(name, variants::of::<HandOver>()),
                name => vec![name.to_owned()],
            }),
    );
    names
}

fn command_name(command: &Command) -> String {
    match command {
        Command::Ring { command, .. } => match command {
            RingCommand::Change { change, .. } => with_fault("Change", change),
            RingCommand::HandOver(hand_over) => with_fault("HandOver", hand_over),
            other => variants::name(other),
        },
        other => variants::name(other),
    }
}
