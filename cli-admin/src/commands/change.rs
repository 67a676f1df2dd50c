//! `annulus change`: list, show, wait for and end a ring's changes.

use crate::output::views::ChangeState;
use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_ring::RingName;
use clap::Subcommand;
use serde::Serialize;

use super::node::{self, AbortArgs};
use crate::{
    admin::read_mode,
    exit::{Failure, Result},
    input::{Global, values::parse_duration},
    output::{
        hints, progress,
        render::{self, Render},
        views::{ChangeView, RingView, TransitionView, write_changes},
    },
};

/// `annulus change ..`.
#[derive(Debug, Subcommand)]
pub enum ChangeCommand {
    /// List queued, running and recently ended changes
    List {
        /// Ring name
        ring: RingName,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Show a change's state and progress
    Show {
        /// Ring name
        ring: RingName,
        /// Change ID
        #[arg(value_parser = crate::input::values::change_id)]
        id: u64,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Wait for a change to end (exit code 0: completed, 1: aborted, 3: refused or unknown)
    #[command(after_help = "Example:\n  annulus change wait users 5 --max-wait 1h")]
    Wait {
        /// Ring name
        ring: RingName,
        /// Change ID
        #[arg(value_parser = crate::input::values::change_id)]
        id: u64,
        /// Exit with code 5 after this long; the change continues [default: no limit]
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        max_wait: Option<Duration>,
    },
    /// Abort queued or running changes, rolling them back if needed
    ///
    /// If part of a chain of transitions has ended, a new change reverses it, and this command
    /// waits for that change. On an external ring, it waits until a mover has ended the running moves.
    Abort(AbortArgs),
    /// End the soak period now: outgoing replicas stop receiving writes
    Settle {
        /// Ring name
        ring: RingName,
    },
}

/// Runs `annulus change ..`.
pub async fn run(global: &Global, command: ChangeCommand) -> Result {
    let admin = global.admin()?;
    match command {
        ChangeCommand::List { ring, local } => list(global, &admin, ring, local).await,
        ChangeCommand::Show { ring, id, local } => {
            let shown = fetch(&admin, &ring, id, read_mode(local)).await?;
            render::print(global.output, &shown)
        }
        ChangeCommand::Wait { ring, id, max_wait } => {
            wait(global, &admin, ring, id, max_wait).await
        }
        ChangeCommand::Abort(args) => node::abort(global, &admin, args).await,
        ChangeCommand::Settle { ring } => node::settle(global, &admin, ring).await,
    }
}

async fn list(global: &Global, admin: &AdminClient, ring: RingName, local: bool) -> Result {
    let mut changes = admin.changes(&ring, read_mode(local)).await?.changes;
    let reasons = changes.iter_mut().map(|change| &mut change.reason);
    hints::fill_all(reasons, ring.as_str());
    let changes = changes.into_iter().map(ChangeView::from).collect();
    render::print(global.output, &List { ring, changes })
}

async fn wait(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    id: u64,
    max_wait: Option<Duration>,
) -> Result {
    let (limit, start) = (max_wait.unwrap_or(Duration::MAX), std::time::Instant::now());
    let expired = |_| {
        Failure::unknown(
            format!("change {id} of ring {ring} did not finish within --max-wait"),
            progress::follow_up_hint(global, &ring, &[id]),
        )
    };
    // A wrong ring, ID or endpoint must fail in this first request, because the later polling retries
    // through outages. It gets at least a second, so that a very short --max-wait works as a poll.
    let first = fetch(admin, &ring, id, Read::Linearizable);
    let mut shown = tokio::time::timeout(limit.max(Duration::from_secs(1)), first)
        .await
        .map_err(expired)??;
    if let Some(outcome) = progress::ended(&shown.change, &ring) {
        outcome?;
    } else {
        let waiting = progress::wait(global, admin, &ring, id);
        tokio::time::timeout(limit.saturating_sub(start.elapsed()), waiting)
            .await
            .map_err(expired)??;
        if let Ok(ended) = fetch(admin, &ring, id, Read::Linearizable).await {
            shown.change.reason = ended.change.reason;
        }
        shown.change.state = ChangeState::Done;
        shown.transition = None;
    }
    render::print(global.output, &shown)
}

async fn fetch(admin: &AdminClient, ring: &RingName, id: u64, read: Read) -> Result<Shown> {
    let view = RingView::from(admin.ring(ring, read).await?);
    let change = view.change(id).cloned().ok_or_else(|| {
        AdminError::refused(
            "UnknownChange",
            format!("change {id} is unknown; `annulus change list {ring}` lists the changes"),
        )
    })?;
    let transition = (view.transition)
        .filter(|transition| change.state == ChangeState::Running && !transition.balances);
    Ok(Shown {
        ring: view.ring,
        change,
        transition,
    })
}

#[derive(Serialize)]
struct List {
    ring: RingName,
    changes: Vec<ChangeView>,
}

impl Render for List {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        write_changes(out, &self.changes)
    }
}

#[derive(Serialize)]
struct Shown {
    ring: String,
    #[serde(flatten)]
    change: ChangeView,
    transition: Option<TransitionView>,
}

impl Render for Shown {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (ring, change) = (&self.ring, &self.change);
        let (id, what, state) = (change.id, change.sentence(), change.state);
        writeln!(out, "ring {ring}: change {id}, {what}, is {state}")?;
        if !change.reason.is_empty() {
            writeln!(out, "  reason      {}", change.reason)?;
        }
        if let Some(transition) = &self.transition {
            writeln!(out, "  transition  {}", transition.sentence())?;
            for sentence in &transition.waiting_for {
                writeln!(out, "  waits for   {sentence}")?;
            }
        }
        Ok(())
    }
}
