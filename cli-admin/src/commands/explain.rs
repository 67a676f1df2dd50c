//! `annulus explain`: show why a key is placed where it is, or how far a change has progressed.

use crate::output::labels::labels;
use crate::output::views::ChangeState;
use std::io::{self, Write};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, explain_range_request::What};
use annulus_ring::{RingName, Slot};
use clap::Subcommand;
use serde::Serialize;

use crate::{
    admin::read_mode,
    exit::Result,
    input::{
        Global,
        key::{self, KeyArgs},
        values::from_one,
    },
    output::{
        hints,
        render::{self, Hex64, Render, Wide, ago, commas},
        token::TokenView,
        views::{ChangeView, MoveView, TransferView, TransitionView, write_moves},
    },
};

/// `annulus explain ..`.
#[derive(Debug, Subcommand)]
pub enum ExplainCommand {
    /// Show a key's placement and its history
    #[command(after_help = "Example:\n  annulus explain key users user:42")]
    Key {
        /// Ring name
        ring: RingName,
        /// The key.
        #[command(flatten)]
        key: KeyArgs,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Show a slot's placement and its history
    #[command(alias = "slot")]
    Range {
        /// Ring name
        ring: RingName,
        /// Slot number, from 0
        slot: u32,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Show what a change moves, its progress and what it is waiting for
    Change {
        /// Ring name
        ring: RingName,
        /// Change ID, as listed by `ring show`
        #[arg(value_parser = from_one::<u64>)]
        change: u64,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
}

/// Runs `annulus explain ..`.
pub async fn run(global: &Global, command: ExplainCommand) -> Result {
    let admin = global.admin()?;
    let (ring, what, local) = match command {
        ExplainCommand::Key { ring, key, local } => {
            (ring, What::Key(key::read(&key)?.into()), local)
        }
        ExplainCommand::Range { ring, slot, local } => (ring, What::Slot(slot), local),
        ExplainCommand::Change {
            ring,
            change,
            local,
        } => {
            let view = explain_change(&admin, &ring, change, read_mode(local)).await?;
            return render::print(global.output, &view);
        }
    };
    let view = explain_slot(&admin, &ring, what, read_mode(local)).await?;
    render::print(global.output, &view)
}

/// Fetches the placement and history of a slot, given by its number or by a key.
pub async fn explain_slot(
    admin: &AdminClient,
    ring: &RingName,
    what: What,
    read: Read,
) -> Result<SlotExplanation> {
    let key = match &what {
        What::Key(key) => Some(key.to_vec()),
        What::Slot(_) => None,
    };
    let request = v1::ExplainRangeRequest {
        ring: ring.to_string(),
        mode: read.into(),
        what: Some(what),
    };
    let answer = admin.explain_range(request).await?;
    Ok(SlotExplanation::new(ring.as_str(), key.as_deref(), answer))
}

/// Fetches what a change moves and what it is waiting for.
pub async fn explain_change(
    admin: &AdminClient,
    ring: &RingName,
    change_id: u64,
    read: Read,
) -> Result<ChangeExplanation> {
    let request = v1::ExplainChangeRequest {
        ring: ring.to_string(),
        mode: read.into(),
        change_id,
    };
    let answer = admin.explain_change(request).await?;
    Ok(ChangeExplanation::new(ring.as_str(), answer))
}

/// Why a slot has its replicas.
#[derive(Debug, Serialize)]
pub struct SlotExplanation {
    ring: String,
    epoch: Wide,
    /// The key in hexadecimal, because it may not be text.
    key_hex: Option<String>,
    hash: Option<Hex64>,
    slot: u32,
    start: Hex64,
    end: Hex64,
    #[serde(flatten)]
    token: Option<TokenView>,
    /// The replicas that currently serve reads, owner first.
    replicas: Vec<String>,
    /// The ownership term: the epoch at which the current owner took over.
    reign: Wide,
    /// The last epoch that changed the slot's read replicas, write replicas or owner.
    last_change: Wide,
    moving: Option<Moving>,
    /// Present on an external ring: the moves that include the slot and have a task left.
    #[serde(skip_serializing_if = "Option::is_none")]
    moves: Option<Vec<MoveView>>,
    /// The oldest stored epoch, at which `history` starts.
    oldest_epoch: Wide,
    history: Vec<Event>,
    #[serde(skip)]
    shown_key: Option<String>,
}

/// The running transition's effect on the slot.
#[derive(Debug, Serialize)]
struct Moving {
    transition: Wide,
    step: u32,
    step_name: &'static str,
    from: Vec<String>,
    to: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Event {
    generation: Wide,
    epoch: Wide,
    created_at_ms: Wide,
    replicas: Vec<String>,
    cause: Cause,
    transition: Option<Wide>,
    changes: Vec<ChangeView>,
    /// Why the load balancer moved the slot, if it did and the round is still on record.
    balance: Option<TransferView>,
}

labels! {
    enum Cause {
        OldestKept = "oldest_kept",
        Founded = "founded",
        HandOver = "hand_over",
        Transition = "transition",
        Unknown = "unknown",
    }
}

impl Event {
    fn new(event: v1::RangeEvent) -> Self {
        let cause = match event.cause() {
            v1::RangeCause::OldestKept => Cause::OldestKept,
            v1::RangeCause::Founded => Cause::Founded,
            v1::RangeCause::HandOver => Cause::HandOver,
            v1::RangeCause::Transition => Cause::Transition,
            v1::RangeCause::Unspecified => Cause::Unknown,
        };
        Self {
            generation: event.generation.into(),
            epoch: event.epoch.into(),
            created_at_ms: event.created_at_ms.into(),
            replicas: event.replicas,
            cause,
            transition: event.transition.map(Into::into),
            changes: event.changes.into_iter().map(Into::into).collect(),
            balance: event.balance.map(Into::into),
        }
    }

    fn why(&self) -> String {
        if let Some(moved) = &self.balance {
            return format!(
                "moved by the load balancer in round {}: {} carried {:.2} times its share, {} {:.2}",
                moved.round, moved.from, moved.from_ratio, moved.to, moved.to_ratio
            );
        }
        let describe = |change: &ChangeView| {
            let subject = if change.node.is_empty() {
                &change.about
            } else {
                &change.node
            };
            format!("change {} ({} {subject})", change.id, change.kind)
        };
        let changes = match self.changes.is_empty() {
            true => String::new(),
            false => format!(": {}", commas(self.changes.iter().map(describe))),
        };
        match (self.cause, self.transition) {
            (Cause::OldestKept, _) => "state at the oldest stored epoch".to_owned(),
            (Cause::Founded, _) => "the ring was bootstrapped".to_owned(),
            (Cause::HandOver, None) => {
                "handed over to rebalance owners or relieve a node".to_owned()
            }
            (Cause::HandOver, Some(id)) => format!("handed over for transition {id}{changes}"),
            (_, Some(id)) => format!("moved by transition {id}{changes}"),
            (cause, None) => cause.to_string(),
        }
    }
}

impl SlotExplanation {
    fn new(ring: &str, key: Option<&[u8]>, answer: v1::ExplainRangeResponse) -> Self {
        // A valid server sends 1 to 20. Clamp other values, so that they cannot cause a panic.
        let bits = u8::try_from(answer.slot_bits).unwrap_or(1).clamp(1, 20);
        let range = Slot(answer.slot).range(bits);
        Self {
            ring: ring.to_owned(),
            epoch: answer.epoch.into(),
            key_hex: key.map(hex::encode),
            hash: answer.hash.map(Hex64),
            slot: answer.slot,
            start: Hex64(range.start.0),
            end: Hex64(range.end.0),
            token: answer.token.map(|token| TokenView {
                token: Hex64(token),
                token_node: answer.token_node,
            }),
            replicas: answer.replicas,
            reign: answer.reign.into(),
            last_change: answer.last_change.into(),
            moving: answer.transition.map(|transition| Moving {
                transition: transition.into(),
                step: answer.step,
                step_name: TransitionView::name_of(answer.step),
                from: answer.old_list,
                to: answer.new_list,
            }),
            moves: answer
                .external
                .then(|| answer.moves.into_iter().map(Into::into).collect()),
            oldest_epoch: answer.oldest_epoch.into(),
            history: answer.history.into_iter().map(Event::new).collect(),
            shown_key: key.map(key::show),
        }
    }
}

impl Render for SlotExplanation {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(key) = &self.shown_key {
            writeln!(out, "key     {key}")?;
        }
        if let Some(hash) = &self.hash {
            writeln!(out, "hash    {hash}")?;
        }
        let (start, end, slot) = (self.start, self.end, self.slot);
        writeln!(out, "range   ({start},{end}]  slot {slot}")?;
        if let Some(token) = &self.token {
            writeln!(out, "token   {token}")?;
        }
        match self.replicas.split_first() {
            None => writeln!(out, "owner   none: the ring is not bootstrapped")?,
            Some((owner, others)) => {
                let others = match others {
                    [] => "none".to_owned(),
                    others => others.join(" "),
                };
                writeln!(
                    out,
                    "owner   {owner}, since epoch {}; other replicas: {others}",
                    self.reign
                )?;
                writeln!(
                    out,
                    "epoch   {}; the slot last changed in epoch {}",
                    self.epoch, self.last_change
                )?;
            }
        }
        if let Some(moving) = &self.moving {
            writeln!(
                out,
                "moving  {} -> {}, by transition {} at step {} {}",
                moving.from.join(" "),
                moving.to.join(" "),
                moving.transition,
                moving.step,
                moving.step_name
            )?;
        }
        if let Some(moves) = self.moves.as_ref().filter(|moves| !moves.is_empty()) {
            writeln!(out)?;
            write_moves(out, moves)?;
        }
        if self.history.is_empty() {
            return Ok(());
        }
        writeln!(out)?;
        let mut table = render::columns(&["EPOCH", "CREATED", "REPLICAS", "REASON"]);
        for event in &self.history {
            table.add_row([
                event.epoch.to_string(),
                ago(event.created_at_ms.0),
                event.replicas.join(" "),
                match event.cause {
                    // The snapshots do not tell an election, a move and a recovery apart.
                    Cause::HandOver if self.moves.is_some() => {
                        "another replica became the owner".to_owned()
                    }
                    _ => event.why(),
                },
            ]);
        }
        render::write_table(out, &table)
    }
}

/// A change's progress, and what it waits for.
#[derive(Debug, Serialize)]
pub struct ChangeExplanation {
    ring: String,
    change: ChangeView,
    transition: Option<Wide>,
    together_with: Vec<Wide>,
    running: Option<TransitionView>,
    moves: Vec<Moves>,
    first_epoch: Option<Wide>,
    end_epoch: Option<Wide>,
    behind: Vec<Wide>,
    waiting_for: Vec<String>,
}

/// A transition's planned effect on one node, in slots.
#[derive(Debug, Serialize)]
struct Moves {
    node: String,
    gained: u32,
    lost: u32,
    handed_over: u32,
    taken_over: u32,
}

impl ChangeExplanation {
    fn new(ring: &str, mut answer: v1::ExplainChangeResponse) -> Self {
        let waits = answer
            .running
            .iter_mut()
            .flat_map(|running| &mut running.waiting_for);
        let reason = answer.change.iter_mut().map(|change| &mut change.reason);
        hints::fill_all(waits.chain(reason).chain(&mut answer.waiting_for), ring);
        let wide = |ids: Vec<u64>| ids.into_iter().map(Wide).collect();
        let moves = answer.moves.into_iter().map(|moves| Moves {
            node: moves.node,
            gained: moves.gained,
            lost: moves.lost,
            handed_over: moves.handed_over,
            taken_over: moves.taken_over,
        });
        Self {
            ring: ring.to_owned(),
            change: answer.change.unwrap_or_default().into(),
            transition: answer.transition.map(Into::into),
            together_with: wide(answer.together_with),
            running: answer.running.map(Into::into),
            moves: moves.collect(),
            first_epoch: answer.first_epoch.map(Into::into),
            end_epoch: answer.end_epoch.map(Into::into),
            behind: wide(answer.behind),
            waiting_for: answer.waiting_for,
        }
    }
}

impl Render for ChangeExplanation {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (id, state) = (self.change.id, self.change.state);
        let what = self.change.sentence();
        write!(out, "change {id} of ring {}: {what}, {state}", self.ring)?;
        match self.change.reason.as_str() {
            "" => writeln!(out)?,
            reason => writeln!(out, ": {reason}")?,
        }
        if !self.behind.is_empty() {
            writeln!(out, "  after       change {}", commas(&self.behind))?;
        }
        if let Some(transition) = &self.running {
            writeln!(out, "  transition  {}", transition.sentence())?;
        } else if let Some(id) = self.transition {
            writeln!(out, "  transition  {id} (ended)")?;
        }
        if !self.together_with.is_empty() {
            writeln!(out, "  with        change {}", commas(&self.together_with))?;
        }
        for Moves {
            node,
            gained,
            lost,
            handed_over,
            taken_over,
        } in &self.moves
        {
            if matches!(state, ChangeState::Aborted | ChangeState::Refused) {
                writeln!(
                    out,
                    "  planned     {node} was to gain {gained}, lose {lost}, hand over {handed_over} and take over {taken_over} slot(s)"
                )?;
            } else {
                writeln!(
                    out,
                    "  moves       {node}: gains {gained}, loses {lost}, hands over {handed_over}, takes over {taken_over} slot(s)"
                )?;
            }
        }
        match (self.first_epoch, self.end_epoch) {
            (Some(first), Some(end)) => {
                writeln!(out, "  epochs      from {first}, ended by {end}")?;
            }
            (Some(first), None) => writeln!(out, "  epochs      from {first}")?,
            (None, _) => {}
        }
        self.waiting_for
            .iter()
            .map(|sentence| sentence.trim_start_matches("waiting for "))
            .try_for_each(|sentence| writeln!(out, "  waits for   {sentence}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(value: &impl Render) -> String {
        let mut out = Vec::new();
        value.table(&mut out).expect("memory");
        String::from_utf8(out).expect("text")
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn explain_key_shows_the_changes_that_moved_its_slot() {
        let join = v1::ChangeStatus {
            id: 5,
            kind: "join".to_owned(),
            node: "n7".to_owned(),
            ..v1::ChangeStatus::default()
        };
        let event = |epoch, cause: v1::RangeCause, transition, changes| v1::RangeEvent {
            epoch,
            replicas: names(&["n3", "n7"]),
            cause: cause.into(),
            transition,
            changes,
            ..v1::RangeEvent::default()
        };
        let answer = v1::ExplainRangeResponse {
            epoch: (1 << 53) + 1,
            hash: Some(u64::MAX),
            slot: 15,
            slot_bits: 4,
            replicas: names(&["n3", "n7"]),
            reign: 2,
            last_change: 9,
            transition: Some(6),
            step: 3,
            old_list: names(&["n3", "n7"]),
            new_list: names(&["n3", "n8"]),
            history: vec![
                event(2, v1::RangeCause::Founded, None, Vec::new()),
                event(4, v1::RangeCause::HandOver, None, Vec::new()),
                event(9, v1::RangeCause::Transition, Some(4), vec![join]),
                v1::RangeEvent {
                    balance: Some(v1::BalanceTransfer {
                        round: 2,
                        from: "n7".to_owned(),
                        to: "n3".to_owned(),
                        from_ratio: 1.5,
                        to_ratio: 0.8,
                        slots: Vec::new(),
                    }),
                    ..event(11, v1::RangeCause::HandOver, None, Vec::new())
                },
            ],
            ..v1::ExplainRangeResponse::default()
        };
        let explanation = SlotExplanation::new("users", Some(b"greeting"), answer);
        let output = text(&explanation);
        for part in [
            "key     \"greeting\"",
            "hash    ffffffffffffffff",
            "owner   n3, since epoch 2; other replicas: n7",
            "moving  n3 n7 -> n3 n8, by transition 6 at step 3 copying",
            "the ring was bootstrapped",
            "handed over to rebalance owners or relieve a node",
            "moved by transition 4: change 5 (join n7)",
            "load balancer in round 2: n7 carried 1.50 times its share, n3 0.80",
        ] {
            assert!(output.contains(part), "{part} is missing in\n{output}");
        }
        let json = serde_json::to_value(&explanation).expect("serializes");
        assert_eq!(json["hash"], "ffffffffffffffff");
        assert_eq!(json["epoch"], "9007199254740993");
    }

    #[test]
    fn explain_change_shows_what_it_moves_and_waits_for() {
        let answer = v1::ExplainChangeResponse {
            change: Some(v1::ChangeStatus {
                id: 5,
                kind: "join".to_owned(),
                node: "n7".to_owned(),
                state: v1::ChangeState::Queued.into(),
                ..v1::ChangeStatus::default()
            }),
            behind: vec![3, 4],
            moves: vec![v1::NodeMoves {
                node: "n7".to_owned(),
                gained: 12,
                ..v1::NodeMoves::default()
            }],
            first_epoch: Some(7),
            waiting_for: vec!["transition 2 runs".to_owned()],
            ..v1::ExplainChangeResponse::default()
        };
        let output = text(&ChangeExplanation::new("users", answer));
        for part in [
            "change 5 of ring users: join n7, queued\n",
            "after       change 3, 4",
            "n7: gains 12, loses 0",
            "epochs      from 7\n",
            "waits for   transition 2 runs",
        ] {
            assert!(output.contains(part), "{part} is missing in\n{output}");
        }
    }
}
