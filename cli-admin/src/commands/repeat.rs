//! Repeated mutations: the "already ..." messages and `--if-needed`.
//!
//! The mutation is always sent first. Only after a rejection is the request compared with the ring.

mod compare;

use std::io::{self, Write};

use annulus_client::admin::Read;
use annulus_control_plane::hints::EARLIER;
use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;
use clap::{Arg, ArgAction, ArgMatches, FromArgMatches};
use futures::future::LocalBoxFuture;
use serde::Serialize;

use self::compare::Repeat;
use super::{
    Command,
    change::ChangeCommand,
    follow::Done,
    plan::{self, PlanCommand},
    ring::{self, RingCommand},
};
use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    input::Global,
    output::{
        progress,
        render::{self, Render},
        views::RingView,
    },
};

const FLAG: &str = "if-needed";

/// The commands that the servers reject when they are run a second time.
const COMMANDS: &[(&str, &[&str])] = &[
    (
        "ring",
        &[
            "create",
            "bootstrap",
            "replication",
            "convert",
            "pin",
            "unpin",
            "resume",
            "unhold",
            "discard-retained",
            "recover",
            "delete",
        ],
    ),
    (
        "node",
        &[
            "join", "drain", "replace", "remove", "weight", "zone", "maintain", "forget",
        ],
    ),
    ("change", &["abort", "settle"]),
    ("zone", &["drain"]),
    ("plan", &["commit", "drop"]),
];

/// Adds `--if-needed` to the subcommands of `group` that take it.
pub fn add_flag(group: clap::Command) -> clap::Command {
    let Some((_, names)) = COMMANDS.iter().find(|(name, _)| *name == group.get_name()) else {
        return group;
    };
    let flag = Arg::new(FLAG)
        .long(FLAG)
        .action(ArgAction::SetTrue)
        .help("Succeed if this has already been done");
    group.mut_subcommands(|command| match command.get_name() {
        // `--double` is not idempotent: a second run would double the slot count again.
        "convert" => command.arg(flag.clone().conflicts_with("double")),
        name if names.contains(&name) => command.arg(flag.clone()),
        _ => command,
    })
}

/// Handles a command that was rejected because it had already been run: says so, or succeeds under
/// `--if-needed`. Returns any other failure unchanged.
pub fn resolve<'a>(
    global: &'a Global,
    matches: &'a ArgMatches,
    failure: Failure,
) -> LocalBoxFuture<'a, Result> {
    Box::pin(resolve_unboxed(global, matches, failure))
}

async fn resolve_unboxed(global: &Global, matches: &ArgMatches, failure: Failure) -> Result {
    if failure.conflicts {
        return Err(failure);
    }
    let command = Command::from_arg_matches(matches).ok();
    let names_several = match &command {
        Some(Command::Node(command)) => command.names_several(),
        Some(Command::Change(ChangeCommand::Abort(args))) => !args.more.is_empty(),
        _ => false,
    };
    if names_several {
        return Err(failure);
    }
    let mut leaf = matches;
    while let Some((_, inner)) = leaf.subcommand() {
        leaf = inner;
    }
    let flag = |name| leaf.try_get_one::<bool>(name).ok().flatten().copied();
    let (Some(reason), Some(if_needed), Ok(Some(ring)), Some(command)) = (
        failure.reason.as_deref(),
        flag(FLAG),
        leaf.try_get_one::<RingName>("ring"),
        command,
    ) else {
        return Err(failure);
    };
    let admin = global.admin()?;
    let view = match ring_view(&admin, ring).await {
        Ok(view) => view,
        Err(_) if matches!(command, Command::Ring(RingCommand::Delete(_))) => RingView::default(),
        Err(error) if if_needed && error.is_retryable() => return Err(error.into()),
        Err(_) => return Err(failure),
    };
    let earlier = failure.earlier();
    let reworded = |what: &str, next: &str| {
        let earlier = earlier.map(|earlier| format!("{EARLIER}{earlier}"));
        let message = format!("{what} ({reason}){}", earlier.unwrap_or_default());
        let mut reworded = Failure::refused(message, next);
        reworded.reason = Some(reason.to_owned());
        reworded.node.clone_from(&failure.node);
        reworded
    };
    let (what, change) = match compare::compare(&command, reason, &view) {
        None => return Err(failure),
        // Keep the server's message, because it names the change that the plan created.
        Some(_) if reason == "PlanCommitted" && !if_needed => return Err(failure),
        Some(Repeat::Differs(what)) => {
            let next = "`annulus ring show RING` shows the current state";
            return Err(reworded(&what, next));
        }
        Some(Repeat::Same(what, _)) if !if_needed => {
            let next = "pass --if-needed to treat this as success";
            return Err(reworded(&what, next));
        }
        Some(Repeat::Same(what, change)) => (what, change),
    };
    if matches!(&command, Command::Ring(RingCommand::Create(args)) if args.redis) {
        let note = ring::redis::finish_creation(&admin, ring).await?;
        render::print_notes(note.as_slice());
    }
    let changes = match &command {
        // The first run created the ring but failed to bootstrap it.
        Command::Ring(RingCommand::Create(args))
            if !view.founded && !args.bootstrap_with.is_empty() =>
        {
            return ring::create::bootstrap_created(global, &admin, args).await;
        }
        Command::Plan(PlanCommand::Commit { plan, .. }) => {
            plan::fetch(&admin, ring, *plan, None, false, Read::Linearizable)
                .await?
                .committed
        }
        _ => Vec::from_iter(change),
    };
    let mut response = MutationResponse {
        epoch: view.epoch.0,
        change_id: changes.first().copied().unwrap_or(0),
        notes: Vec::from_iter(earlier.map(|earlier| format!("earlier: {earlier}"))),
        ..Default::default()
    };
    if view.founded && flag("detach") == Some(false) && !changes.is_empty() {
        for change in changes {
            progress::wait(global, &admin, ring, change).await?;
        }
        if let Ok(status) = admin.ring(ring, Read::Linearizable).await {
            response.epoch = status.epoch;
        }
    }
    if reason == "Repartitioning" && view.repartition.is_some() && flag("detach") == Some(false) {
        let begun = view.converting_since_epoch.0;
        response.epoch = progress::wait_until_converted(&admin, ring, begun).await?;
    }
    let already = Already {
        done: Done::new(ring, what, &response),
        already: true,
    };
    render::print(global.output, &already)
}

#[derive(Serialize)]
struct Already {
    #[serde(flatten)]
    done: Done,
    already: bool,
}

impl Render for Already {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.done.table(out)
    }
}
