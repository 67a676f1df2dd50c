//! `annulus cluster upgrade`.

use std::io::{self, Write};

use annulus_proto::v1;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    exit::Result,
    input::Global,
    output::render::{self, Render, Wide},
};

/// `annulus cluster upgrade ..`.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show the feature level and the version of each server and agent
    Status,
    /// Raise the feature level; this rules out a downgrade
    Finalize,
}

/// Runs `annulus cluster upgrade ..`.
pub async fn run(global: &Global, command: UpgradeCommand) -> Result {
    let admin = global.admin()?;
    match command {
        UpgradeCommand::Status => {
            let status = admin.upgrade_status().await?;
            render::print(global.output, &Status::from(status))
        }
        UpgradeCommand::Finalize => {
            let response = admin.finalize_upgrade().await?;
            let finalized = Finalized {
                feature_level: response.feature_level,
                previous_level: response.previous_level,
            };
            render::print(global.output, &finalized)
        }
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
            writeln!(out, "the cluster is already at feature level {to}")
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
        if target == self.feature_level {
            for problem in &self.blockers {
                writeln!(out, "WARNING: {problem}")?;
            }
            writeln!(out, "nothing to finalize")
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
