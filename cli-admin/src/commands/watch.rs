//! `annulus watch`: print each epoch of a ring as it is published, and what changed in it.

use std::{
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_client::{Client, EpochRef};
use annulus_ring::{RingName, Snapshot};
use clap::Args;
use serde::Serialize;

use crate::{
    admin::first_snapshot,
    exit::Result,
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
    /// Epochs skipped since the last one shown. A slow watcher gets only the latest.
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
    fn new(held: EpochRef, now: &Snapshot) -> Self {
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
            checksum: held.checksum.to_string(),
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
    fn new(held: EpochRef, old: &Snapshot, new: &Snapshot) -> Self {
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
            checksum: held.checksum.to_string(),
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

/// Runs `annulus watch` until Ctrl-C, until `--count` is reached or until standard output closes.
pub async fn run(global: &Global, args: &WatchArgs) -> Result {
    let client = global.watcher(&args.ring, "annulus watch")?;
    first_snapshot(global, &client).await?;
    tokio::select! {
        ended = follow(&client, global.output, args.count) => ended,
        () = render::stdout_closed() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

async fn follow(client: &Client, output: Output, count: Option<u64>) -> Result {
    let mut epochs = client.epochs();
    epochs.mark_changed();
    let mut shown: Option<Arc<Snapshot>> = None;
    let mut left = count;
    let (mut contact, started) = (ContactMonitor::default(), Instant::now());
    let mut check = tokio::time::interval(CONTACT_CHECK_INTERVAL);
    while left != Some(0) {
        tokio::select! {
            changed = epochs.changed() => {
                // This cannot fail while `client` keeps the sender alive.
                if changed.is_err() {
                    return Ok(());
                }
            }
            _ = check.tick() => {
                contact.check(client, started.elapsed());
                continue;
            }
        }
        epochs.mark_unchanged();
        // The snapshot can change between these two reads. If they disagree, try again.
        let (Some(lookup), Some(held)) = (client.current(), client.held()) else {
            continue;
        };
        let new = lookup.snapshot();
        if held.epoch != new.epoch || held.generation != new.generation {
            epochs.mark_changed();
            continue;
        }
        let is_shown =
            |old: &Arc<Snapshot>| old.epoch == new.epoch && old.generation == new.generation;
        if shown.as_ref().is_some_and(is_shown) {
            continue;
        }
        match &shown {
            None => render::print_item(output, &At::new(held, new))?,
            Some(old) => render::print_item(output, &Seen::new(held, old, new))?,
        }
        shown = Some(Arc::clone(new));
        left = left.map(|left| left - 1);
    }
    Ok(())
}

/// Prints one message when contact with the servers is lost, and one when it is restored.
#[derive(Default)]
struct ContactMonitor {
    reported: bool,
}

impl ContactMonitor {
    fn check(&mut self, client: &Client, watched_for: Duration) {
        let status = client.status();
        // The age is unknown for a moment after the first snapshot.
        let lost = status.age.unwrap_or(watched_for) > CONTACT_LOST_AFTER;
        if lost && !self.reported {
            let why = status.last_error.as_deref().unwrap_or("no response");
            eprintln!("lost contact with the control plane ({why}); retrying");
        } else if !lost && self.reported {
            eprintln!("reconnected to the control plane");
        }
        self.reported = lost;
    }
}
