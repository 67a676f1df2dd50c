//! `annulus move`: lists the moves of an external ring, and lets a person perform their tasks.

mod instructions;

use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_client::AdminClient;
use annulus_membership::external::LEASE_MS;
use annulus_mover::{Task, Token};
use annulus_proto::v1::{self, finish_task_request::TaskResult};
use annulus_ring::RingName;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        values::{from_one, millis, parse_duration},
    },
    output::{
        render::{self, Output, Render, Wide, printable},
        views::{MoveView, write_moves},
    },
};

/// How long a claim waits for a task, in ms. The leader needs a moment to turn a new change into moves.
const CLAIM_WAIT_MS: u64 = 2_000;

/// `annulus move ..`.
#[derive(Debug, Subcommand)]
pub enum MoveCommand {
    /// List the moves that have a task left, with their last errors
    #[command(after_help = "Example:\n  annulus move list shards")]
    List {
        /// Ring name
        ring: RingName,
    },
    /// Claim a task, and print what to do (exit code 3: no task is ready)
    ///
    /// With -o json, prints the task as a mover's program receives it.
    #[command(after_help = "Example:\n  annulus move claim shards --lease 4h")]
    Claim(ClaimArgs),
    /// Start a claim's lease again
    Renew(TokenArgs),
    /// Report that a claimed task is complete and durable
    ///
    /// After a fence, this switches the slots for good, and prints their activation. It is already
    /// claimed, and the slots are unavailable until you have performed it.
    #[command(after_help = "Example:\n  annulus move done shards 1.7")]
    Done {
        /// The claim.
        #[command(flatten)]
        claim: TokenArgs,
        /// Text for the move's next task, such as a log position [default: the previous text]
        #[arg(long, value_name = "TEXT")]
        cursor: Option<String>,
    },
    /// Give up a claimed task, so that it is offered again
    ///
    /// A failed fence is followed by an unfence task.
    Fail {
        /// The claim.
        #[command(flatten)]
        claim: TokenArgs,
        /// What went wrong, shown in the ring's status
        #[arg(
            long,
            value_name = "TEXT",
            default_value = "an operator gave up the task"
        )]
        error: String,
        /// After a catch-up or fence: replace the incoming copy
        #[arg(long)]
        copy_again: bool,
    },
}

/// `annulus move claim`.
#[derive(Debug, Args)]
pub struct ClaimArgs {
    /// Ring name
    ring: RingName,
    /// Move ID, as listed by `move list` [default: the most urgent]
    #[arg(value_name = "MOVE", value_parser = from_one::<u64>)]
    id: Option<u64>,
    /// How long the claim lasts without a renewal; 10s to 7d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_lease)]
    lease: Duration,
    /// Name to show in `move list` [default: your identity]
    #[arg(long)]
    name: Option<String>,
}

/// Names a claim.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Ring name
    ring: RingName,
    /// The claim's token, as GENERATION.COUNTER
    #[arg(value_parser = parse_token)]
    token: Token,
}

fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease = Some(parse_duration(text)?).filter(|lease| LEASE_MS.contains(&millis(*lease)));
    lease.ok_or_else(|| "expected 10s to 7d".to_owned())
}

fn parse_token(text: &str) -> Result<Token, &'static str> {
    let token = text.split_once('.').and_then(|(generation, counter)| {
        Some(Token {
            generation: generation.parse().ok()?,
            counter: counter.parse().ok()?,
        })
    });
    token.ok_or("expected the token that the claim printed, such as 1.7")
}

/// Runs `annulus move ..`.
pub async fn run(global: &Global, command: MoveCommand) -> Result {
    // A task that cannot be printed would stay claimed.
    if global.output == Output::Csv {
        return Err(render::no_csv());
    }
    let admin = global.admin()?;
    let receipt = match command {
        MoveCommand::List { ring } => return list(global, &admin, &ring).await,
        MoveCommand::Claim(args) => return claim(global, &admin, args).await,
        MoveCommand::Renew(claim) => {
            let request = v1::RenewTaskRequest {
                ring: claim.ring.to_string(),
                token: Some(claim.token.into()),
                progress: String::new(),
            };
            admin.renew_task(request).await?;
            claim.receipt("renewed")
        }
        MoveCommand::Done { claim, cursor } => {
            let request = v1::FinishTaskRequest {
                cursor,
                ..claim.request(TaskResult::Done)
            };
            claim
                .receipt("done")
                .with(admin.finish_task(request).await?)?
        }
        MoveCommand::Fail {
            claim,
            error,
            copy_again,
        } => {
            let result = if copy_again {
                TaskResult::CopyAgain
            } else {
                TaskResult::Failed
            };
            let request = v1::FinishTaskRequest {
                error,
                ..claim.request(result)
            };
            claim
                .receipt("given up")
                .with(admin.finish_task(request).await?)?
        }
    };
    render::print(global.output, &receipt)
}

async fn list(global: &Global, admin: &AdminClient, ring: &RingName) -> Result {
    let ring = ring.to_string();
    let listed = admin.list_moves(v1::ListMovesRequest { ring }).await?;
    let list = MoveList {
        moves: listed.moves.into_iter().map(Into::into).collect(),
        movers: listed.movers,
    };
    render::print(global.output, &list)
}

async fn claim(global: &Global, admin: &AdminClient, args: ClaimArgs) -> Result {
    let request = v1::ClaimTaskRequest {
        ring: args.ring.to_string(),
        mover: args.name.unwrap_or_default(),
        lease_ms: millis(args.lease),
        wait_ms: CLAIM_WAIT_MS,
        r#move: args.id.unwrap_or(0),
        ..Default::default()
    };
    let task = admin.claim_task(request).await?.task.ok_or_else(|| {
        Failure::refused(
            format!("ring {} has no task that is ready", args.ring),
            "`annulus move list RING` shows what its moves wait for",
        )
    })?;
    render::print(global.output, &decode(task)?)
}

fn decode(task: v1::MoveTask) -> Result<Task> {
    let next = "give the task up with `annulus move fail RING TOKEN`; `annulus move list RING` shows its token";
    Task::try_from(task).map_err(|error| Failure::failed(error, next))
}

impl TokenArgs {
    fn request(&self, result: TaskResult) -> v1::FinishTaskRequest {
        v1::FinishTaskRequest {
            ring: self.ring.to_string(),
            token: Some(self.token.into()),
            result: result.into(),
            ..Default::default()
        }
    }

    fn receipt(self, what: &'static str) -> Receipt {
        Receipt {
            ring: self.ring,
            token: self.token.to_string(),
            what,
            epoch: None,
            next: None,
        }
    }
}

#[derive(Serialize)]
struct MoveList {
    moves: Vec<MoveView>,
    movers: Vec<String>,
}

impl Render for MoveList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.movers.is_empty() {
            writeln!(out, "no mover is connected")?;
        } else {
            writeln!(out, "movers: {}", printable(&self.movers.join(", ")))?;
        }
        if self.moves.is_empty() {
            return writeln!(out, "no move has a task left");
        }
        write_moves(out, &self.moves)
    }
}

/// What happened to a claim.
#[derive(Serialize)]
struct Receipt {
    ring: RingName,
    token: String,
    what: &'static str,
    /// The ring's epoch, if the claim has ended.
    epoch: Option<Wide>,
    /// After a fence: the move's activation, already claimed.
    next: Option<Task>,
}

impl Receipt {
    fn with(self, finished: v1::FinishTaskResponse) -> Result<Self> {
        Ok(Self {
            epoch: Some(finished.epoch.into()),
            next: finished.next.map(decode).transpose()?,
            ..self
        })
    }
}

impl Render for Receipt {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self {
            ring, token, what, ..
        } = self;
        writeln!(out, "ring {ring}: task {token} is {what}")?;
        match (&self.next, self.epoch) {
            (Some(next), _) => {
                writeln!(
                    out,
                    "The slots have switched, and are UNAVAILABLE until you perform this task:\n"
                )?;
                next.table(out)
            }
            (None, Some(_)) => writeln!(out, "continue with `annulus move claim {ring}`"),
            (None, None) => Ok(()),
        }
    }
}
