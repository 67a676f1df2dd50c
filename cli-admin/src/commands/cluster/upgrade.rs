//! `annulus cluster upgrade`.

use std::{
    io::{self, Write},
    time::{Duration, Instant},
};

use annulus_client::AdminClient;
use annulus_proto::v1;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    exit::{Failure, Result},
    input::{Global, values::parse_duration},
    output::{
        comparisons::PendingComparison,
        progress,
        render::{self, Render, Wide},
    },
};

/// The range of the delay between two looks at the comparisons. Each look calls every server.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// The time without a line of progress, in which the agents reconnect at the new level.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// `annulus cluster upgrade ..`.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show the feature level and the version of each server and agent
    Status,
    /// Raise the feature level, which rules out a downgrade, and wait for replicas to be compared
    Finalize {
        /// Exit with code 5 after this long; the comparison continues
        #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "30m")]
        max_wait: Duration,
    },
}

/// Runs `annulus cluster upgrade ..`.
pub async fn run(global: &Global, command: UpgradeCommand) -> Result {
    let admin = global.admin()?;
    match command {
        UpgradeCommand::Status => {
            let status = admin.upgrade_status().await?;
            render::print(global.output, &Status::from(status))
        }
        UpgradeCommand::Finalize { max_wait } => {
            let response = admin.finalize_upgrade().await?;
            let finalized = Finalized {
                feature_level: response.feature_level,
                previous_level: response.previous_level,
            };
            await_comparisons(global, &admin, finalized.feature_level, max_wait).await?;
            render::print(global.output, &finalized)
        }
    }
}

/// Waits until every member of a durable ring has compared its replicas at `level`.
async fn await_comparisons(
    global: &Global,
    admin: &AdminClient,
    level: u32,
    max_wait: Duration,
) -> Result {
    let unfinished = |reason: String| {
        Failure::unknown(
            format!("the cluster is at feature level {level}, but {reason}"),
            "start or remove each member that is down, resume a paused move, and stop no other node of a durable ring \
             yet. Then run `annulus cluster upgrade finalize` to wait again",
        )
    };
    let (started, mut delay) = (Instant::now(), POLL_INTERVAL.0);
    let mut printed: Option<(Instant, String)> = None;
    loop {
        let status = admin.upgrade_status().await.map_err(|error| {
            unfinished(format!(
                "the progress of the comparison is unknown: {error}"
            ))
        })?;
        // A leader that has yet to apply the level lists only the earlier comparisons.
        if status.comparisons.is_empty() && status.feature_level >= level {
            return Ok(());
        }
        let members = PendingComparison::summary(&PendingComparison::all(status.comparisons));
        let time_left = max_wait.saturating_sub(started.elapsed());
        if time_left.is_zero() {
            return Err(unfinished(format!(
                "these members have not compared their replicas within --max-wait: {members}"
            )));
        }
        let is_due =
            |(at, last): &(Instant, String)| at.elapsed() >= PROGRESS_INTERVAL && *last != members;
        if !members.is_empty()
            && started.elapsed() >= QUIET_TIME
            && printed.as_ref().is_none_or(is_due)
        {
            let line = format!(
                "at feature level {level}, waiting for members to compare their replicas: {members}"
            );
            progress::print_accepted(global, &line, &[]);
            printed = Some((Instant::now(), members));
        }
        tokio::time::sleep(delay.min(time_left)).await;
        delay = (delay * 2).min(POLL_INTERVAL.1);
    }
}

#[derive(Serialize)]
struct Finalized {
    previous_level: u32,
    feature_level: u32,
}

impl Render for Finalized {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (from, to) = (self.previous_level, self.feature_level);
        if from == to {
            writeln!(
                out,
                "the cluster is already at feature level {to}, and its upgrade is complete"
            )
        } else {
            writeln!(out, "raised the feature level from {from} to {to}")
        }
    }
}

#[derive(Serialize)]
struct Status {
    feature_level: u32,
    target_level: u32,
    servers: Vec<Server>,
    agents: Vec<Agent>,
    blockers: Vec<String>,
    comparisons: Vec<PendingComparison>,
}

#[derive(Serialize)]
struct Server {
    id: Wide,
    endpoint: String,
    #[serde(flatten)]
    build: Build,
    diverged: bool,
    divergence: Option<String>,
}

#[derive(Serialize)]
struct Agent {
    ring: String,
    node: String,
    #[serde(flatten)]
    build: Build,
}

/// Both fields are null for a process that is not connected.
#[derive(Serialize)]
struct Build {
    version: Option<String>,
    max_feature_level: Option<u32>,
}

impl From<Option<v1::Build>> for Build {
    fn from(build: Option<v1::Build>) -> Self {
        let (version, max_feature_level) = build
            .map(|build| (build.version, build.max_feature_level))
            .unzip();
        Self {
            version,
            max_feature_level,
        }
    }
}

impl Build {
    fn row(&self, first: &impl ToString, second: &str) -> [String; 4] {
        [
            first.to_string(),
            second.to_owned(),
            self.version.as_deref().unwrap_or("unknown").to_owned(),
            render::or_dash(self.max_feature_level),
        ]
    }
}

impl From<v1::UpgradeStatus> for Status {
    fn from(status: v1::UpgradeStatus) -> Self {
        let servers = status.servers.into_iter().map(|server| Server {
            id: server.id.into(),
            endpoint: server.endpoint,
            build: server.build.into(),
            diverged: server.divergence.is_some(),
            divergence: server.divergence,
        });
        let agents = status.agents.into_iter().map(|agent| Agent {
            ring: agent.ring,
            node: agent.node,
            build: agent.build.into(),
        });
        Self {
            feature_level: status.feature_level,
            target_level: status.target_level,
            servers: servers.collect(),
            agents: agents.collect(),
            blockers: status.blockers,
            comparisons: PendingComparison::all(status.comparisons),
        }
    }
}

impl Render for Status {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let target = self.target_level;
        writeln!(out, "feature level {}\n", self.feature_level)?;
        let mut servers = render::columns(&["SERVER", "ENDPOINT", "VERSION", "MAX LEVEL"]);
        for server in &self.servers {
            servers.add_row(server.build.row(&server.id, &server.endpoint));
        }
        render::write_table(out, &servers)?;
        if !self.agents.is_empty() {
            let mut agents = render::columns(&["RING", "NODE", "VERSION", "MAX LEVEL"]);
            for agent in &self.agents {
                agents.add_row(agent.build.row(&agent.ring, &agent.node));
            }
            writeln!(out)?;
            render::write_table(out, &agents)?;
            let is_ready = |agent: &&Agent| agent.build.max_feature_level >= Some(target);
            let ready = self.agents.iter().filter(is_ready).count();
            let all = self.agents.len();
            writeln!(out, "\n{ready} of {all} agents support level {target}")?;
        }
        writeln!(out)?;
        for server in &self.servers {
            if let Some(reason) = &server.divergence {
                writeln!(out, "WARNING: server {} has diverged: {reason}", server.id)?;
            }
        }
        if !self.comparisons.is_empty() {
            writeln!(out, "members that have yet to compare their replicas:")?;
            for member in &self.comparisons {
                writeln!(out, "  {member}")?;
            }
        }
        if target == self.feature_level {
            for problem in &self.blockers {
                writeln!(out, "WARNING: {problem}")?;
            }
            match self.comparisons.is_empty() {
                true => writeln!(out, "nothing to finalize"),
                false => writeln!(
                    out,
                    "to wait for them, run `annulus cluster upgrade finalize`"
                ),
            }
        } else if self.blockers.is_empty() {
            writeln!(
                out,
                "ready for level {target}: run `annulus cluster upgrade finalize`"
            )
        } else {
            let blockers = self.blockers.join("\n  ");
            writeln!(out, "not ready for level {target}:\n  {blockers}")
        }
    }
}
