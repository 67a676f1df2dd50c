//! `annulus watch`: print each epoch of a ring as it is published, and what changed in it.

use std::{
    convert::Infallible,
    io::{self, Write},
    time::{Duration, Instant},
};

use annulus_client::{
    Client, RingSnapshot,
    history::{Event, Gap, GapCause, HistoryError},
};
use annulus_ring::{Epoch, RingName, Snapshot};
use clap::Args;
use serde::Serialize;

use crate::{
    admin::first_snapshot,
    exit::{Failure, Result},
    input::{Global, values::from_one},
    output::{
        changes::{self, Change},
        render::{self, Output, Render, Wide},
    },
};

/// `annulus watch`.
#[derive(Clone, Debug, Args)]
pub struct WatchArgs {
    /// Ring name
    pub ring: RingName,
    /// Exit after this many epochs
    #[arg(long, value_name = "N", value_parser = from_one::<u64>)]
    pub count: Option<u64>,
    /// Start with the ring's state at this epoch, then show every later epoch or report a gap
    #[arg(long, value_name = "EPOCH", value_parser = from_one::<u64>)]
    pub from: Option<u64>,
}

/// How often to check for lost contact with the servers.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The snapshot age above which lost contact is reported.
const CONTACT_LOST_AFTER: Duration = Duration::from_secs(8);

#[derive(Serialize)]
struct Seen {
    record: &'static str,
    ring: String,
    generation: Wide,
    epoch: Wide,
    checksum: String,
    created_at_ms: Wide,
    /// Epochs skipped since the last one shown. Without `--from`, a slow watcher gets only the latest.
    skipped: Wide,
    step: Option<&'static str>,
    changes: Vec<Change>,
}

/// The ring's state when the watch starts, printed before any changes.
#[derive(Serialize)]
struct At {
    record: &'static str,
    ring: String,
    generation: Wide,
    epoch: Wide,
    checksum: String,
    created_at_ms: Wide,
    step: Option<&'static str>,
    /// The members, sorted by name.
    members: Vec<AtMember>,
    /// Slots that have an owner.
    ranges: Wide,
}

#[derive(Serialize)]
struct AtMember {
    node: String,
    zone: String,
    weight: u32,
    state: &'static str,
}

impl At {
    fn new(snapshot: &RingSnapshot) -> Self {
        let now = snapshot.table().snapshot();
        let table = &now.layout.slots;
        let owned = table.slots().filter(|slot| !table.list(*slot).is_empty());
        let member = |member: &annulus_ring::Member| AtMember {
            node: member.node_id.to_string(),
            zone: member.zone.to_string(),
            weight: member.weight.get(),
            state: member.state.as_str(),
        };
        Self {
            record: "at",
            ring: now.ring.to_string(),
            generation: Wide(now.generation.0),
            epoch: Wide(now.epoch.0),
            checksum: snapshot.checksum().to_string(),
            created_at_ms: Wide(now.created_at_ms),
            step: step_of(now),
            members: now.members.iter().map(member).collect(),
            ranges: Wide(owned.count() as u64),
        }
    }
}

impl Render for At {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let step = step_suffix(self.step);
        let (checksum, ranges) = (render::short(&self.checksum), self.ranges);
        writeln!(out, "at epoch {}  checksum {checksum}{step}", self.epoch)?;
        let describe = |member: &AtMember| format!("{} {}", member.node, member.state);
        let members = match self.members.len() {
            0 => "no members".to_owned(),
            _ => render::commas(self.members.iter().map(describe)),
        };
        writeln!(out, "  {members}; {ranges} slot(s)")
    }
}

fn step_suffix(step: Option<&str>) -> String {
    step.map_or(String::new(), |step| format!("  step {step}"))
}

fn step_of(snapshot: &Snapshot) -> Option<&'static str> {
    let transition = snapshot.transition.as_ref()?;
    Some(transition.step.as_str())
}

impl Seen {
    fn new(previous: &RingSnapshot, snapshot: &RingSnapshot) -> Self {
        let (old, new) = (previous.table().snapshot(), snapshot.table().snapshot());
        let skipped = if old.generation == new.generation {
            new.epoch.0.saturating_sub(old.epoch.0 + 1)
        } else {
            0
        };
        Self {
            record: "epoch",
            ring: new.ring.to_string(),
            generation: Wide(new.generation.0),
            epoch: Wide(new.epoch.0),
            checksum: snapshot.checksum().to_string(),
            created_at_ms: Wide(new.created_at_ms),
            skipped: Wide(skipped),
            step: step_of(new),
            changes: changes::between(old, new),
        }
    }
}

impl Render for Seen {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let step = step_suffix(self.step);
        let checksum = render::short(&self.checksum);
        writeln!(out, "epoch {}  checksum {checksum}{step}", self.epoch)?;
        if self.skipped.0 > 0 {
            writeln!(out, "  ({} intermediate epoch(s) skipped)", self.skipped)?;
        }
        self.changes
            .iter()
            .try_for_each(|change| writeln!(out, "  {change}"))
    }
}

/// Epochs that `--from` cannot show.
#[derive(Serialize)]
struct GapView {
    record: &'static str,
    ring: String,
    /// The epoch that was due.
    from: Wide,
    /// The generation and epoch of the next record.
    next_generation: Wide,
    next_epoch: Wide,
    cause: &'static str,
    message: String,
}

impl GapView {
    fn new(ring: &RingName, gap: Gap) -> Self {
        Self {
            record: "gap",
            ring: ring.to_string(),
            from: Wide(gap.from.0),
            next_generation: Wide(gap.resumes_at.generation.0),
            next_epoch: Wide(gap.resumes_at.epoch.0),
            cause: match gap.cause {
                GapCause::Trimmed => "trimmed",
                GapCause::NewGeneration => "new_generation",
                GapCause::NoServer => "no_server",
                _ => "unknown",
            },
            message: gap.to_string(),
        }
    }
}

impl Render for GapView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.message)
    }
}

/// Runs `annulus watch` until Ctrl-C, until `--count` is reached or until standard output closes.
pub async fn run(global: &Global, args: &WatchArgs) -> Result {
    let client = global.watcher(&args.ring, "annulus watch")?;
    first_snapshot(global, &client).await?;
    let printer = Printer {
        output: global.output,
        shown: None,
        left: args.count,
    };
    let follow = async {
        match args.from {
            Some(from) => follow_history(&client, Epoch(from), printer).await,
            None => follow_newest(&client, printer).await,
        }
    };
    tokio::select! {
        ended = follow => ended,
        never = report_contact(&client) => match never {},
        () = render::stdout_closed() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

async fn follow_newest(client: &Client, mut printer: Printer) -> Result {
    let mut epochs = client.epochs();
    epochs.mark_changed();
    while !printer.is_done() && epochs.changed().await.is_ok() {
        if let Some(snapshot) = client.snapshot() {
            printer.print(snapshot)?;
        }
    }
    Ok(())
}

async fn follow_history(client: &Client, from: Epoch, mut printer: Printer) -> Result {
    let ring = client.ring();
    if let Some(held) = client.held().filter(|held| held.epoch < from) {
        eprintln!(
            "ring {ring} is at epoch {}; waiting for epoch {from}",
            held.epoch
        );
    }
    let mut history = client.history(from);
    while !printer.is_done() {
        match history.next().await {
            Ok(Event::Snapshot(snapshot)) => printer.print(snapshot)?,
            Ok(Event::Gap(gap)) => render::print_item(printer.output, &GapView::new(ring, gap))?,
            Err(HistoryError::Fetch(error)) => return Err(error.into()),
            Err(error) => {
                let next = "compare the servers' states: `annulus cluster verify`";
                return Err(Failure::failed(error, next));
            }
        }
    }
    Ok(())
}

/// Prints the first snapshot's state, and what changed in each later one.
struct Printer {
    output: Output,
    shown: Option<RingSnapshot>,
    /// What remains of `--count`.
    left: Option<u64>,
}

impl Printer {
    fn is_done(&self) -> bool {
        self.left == Some(0)
    }

    fn print(&mut self, snapshot: RingSnapshot) -> Result {
        match &self.shown {
            None => render::print_item(self.output, &At::new(&snapshot))?,
            // The last read can be newer than the notification that caused it.
            Some(shown) if shown.id() == snapshot.id() => return Ok(()),
            Some(shown) => render::print_item(self.output, &Seen::new(shown, &snapshot))?,
        }
        self.shown = Some(snapshot);
        self.left = self.left.map(|left| left - 1);
        Ok(())
    }
}

/// Prints one message when contact with the servers is lost, and one when it is restored.
async fn report_contact(client: &Client) -> Infallible {
    let started = Instant::now();
    let mut checks = tokio::time::interval(CONTACT_CHECK_INTERVAL);
    let mut reported = false;
    loop {
        checks.tick().await;
        let status = client.status();
        // The age is unknown for a moment after the first snapshot.
        let lost = status.age.unwrap_or_else(|| started.elapsed()) > CONTACT_LOST_AFTER;
        if lost && !reported {
            let why = status.last_error.as_deref().unwrap_or("no response");
            eprintln!("lost contact with the control plane ({why}); retrying");
        } else if !lost && reported {
            eprintln!("reconnected to the control plane");
        }
        reported = lost;
    }
}
