//! `annulus cluster`: initialize the control plane and manage its servers.

mod servers;
pub mod upgrade;
mod verify;

use std::io::{self, Write};

use annulus_client::AdminError;
use annulus_proto::v1::RingDetail;
use annulus_ring::FeatureLevel;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    admin::{read_mode, survey},
    exit::Result,
    input::{Global, values},
    output::{
        render::{self, Render},
        views::ClusterView,
    },
};

/// `annulus cluster ..`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Initialize the control plane with these servers as Raft voters
    #[command(
        after_help = "Example:\n  annulus cluster init 1=127.0.0.1:7001 2=127.0.0.1:7002 3=127.0.0.1:7003"
    )]
    Init {
        /// Servers as ID=HOST:PORT [default: the endpoints, numbered from 1]
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_server)]
        servers: Vec<(u64, String)>,
        /// Start at this feature level; 7 admits agents of 0.6.0 [default: the highest that all servers support]
        #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u32).range(1..))]
        feature_level: Option<u32>,
    },
    /// Change the servers
    #[command(flatten)]
    Servers(servers::ServerCommand),
    /// Recover the control plane from one surviving server's directory (offline)
    Recover(super::backup::RecoverArgs),
    /// Monitor and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Check that all servers hold the same state
    Verify,
    /// Show the servers, the leader and Raft replication progress
    Status {
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
}

fn parse_server(text: &str) -> Result<(u64, String), String> {
    let (id, endpoint) = text
        .split_once('=')
        .ok_or("expected ID=HOST:PORT, such as 1=127.0.0.1:7001")?;
    match id.parse() {
        Ok(0) | Err(_) => Err(format!("{id:?} is not a server ID; IDs start at 1")),
        Ok(id) => Ok((id, endpoint.to_owned())),
    }
}

/// Runs `annulus cluster ..`.
pub async fn run(global: &Global, command: ClusterCommand) -> Result {
    match command {
        ClusterCommand::Init {
            servers,
            feature_level,
        } => init(global, servers, feature_level.map(FeatureLevel)).await,
        ClusterCommand::Servers(command) => servers::run(global, &command).await,
        ClusterCommand::Recover(args) => super::backup::recover(global, &args),
        ClusterCommand::Upgrade(command) => upgrade::run(global, command).await,
        ClusterCommand::Verify => verify::run(global).await,
        ClusterCommand::Status { local } => {
            let admin = global.admin()?;
            survey::warn_of_mixed_clusters(&admin).await;
            // Only the JSON has the rings.
            let rings = match global.output {
                render::Output::Table => RingDetail::Omitted,
                _ => RingDetail::Unspecified,
            };
            let cluster = admin.cluster_status_with(read_mode(local), rings).await?;
            render::print(global.output, &Servers(cluster.into()))
        }
    }
}

#[derive(Serialize)]
struct Initialized {
    cluster_id: String,
    servers: Vec<InitializedServer>,
}

#[derive(Serialize)]
struct InitializedServer {
    id: render::Wide,
    endpoint: String,
}

impl Render for Initialized {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let count = self.servers.len();
        writeln!(out, "cluster {} has {count} server(s)", self.cluster_id)
    }
}

/// Initializes the cluster through its own servers, whatever `--endpoints` says. Returns its ID.
pub async fn initialize(
    global: &Global,
    servers: &[(u64, String)],
    level: Option<FeatureLevel>,
) -> Result<String> {
    let endpoints: Vec<_> = servers.iter().map(|(_, text)| text.clone()).collect();
    let global = global.at(endpoints, global.timeout);
    let admin = global.admin()?;
    let servers = servers
        .iter()
        .map(|(id, text)| Ok((*id, values::endpoint(text, "server")?)))
        .collect::<Result<Vec<_>>>()?;
    match admin.init_cluster_at(servers.clone(), level).await {
        Ok(id) => Ok(id.to_string()),
        Err(error @ AdminError::Unavailable { .. }) => {
            let unreachable = survey::survey(&global).await.unreachable;
            Err(survey::init_failure(&error, &servers, &unreachable))
        }
        Err(error) => Err(survey::diagnose(&global, error.into()).await),
    }
}

/// Refuses to initialize a server that already belongs to a cluster. A wiped server does not know that it
/// was a member, but the other `--endpoints` do.
async fn refuse_second_cluster(global: &Global, servers: &[(u64, String)]) -> Result {
    let is_listed = |address: &String| servers.iter().any(|(_, listed)| listed == address);
    if !global.endpoints_given || global.endpoints.iter().all(is_listed) {
        return Ok(());
    }
    let existing = survey::survey(global).await.stale;
    let members = existing.map(|view| view.servers).unwrap_or_default();
    let (listed, others): (Vec<_>, Vec<_>) = members
        .iter()
        .partition(|member| is_listed(&member.endpoint));
    let (Some(member), Some(other)) = (listed.first(), others.first()) else {
        return Ok(());
    };
    let message = format!(
        "server {} at {} already belongs to a cluster with server {} at {}; if it lost its data \
         directory, replace it (see `annulus cluster replace --help`)",
        member.id, member.endpoint, other.id, other.endpoint
    );
    let name = "AlreadyInitialised".to_owned();
    Err(AdminError::refused(name, message).into())
}

async fn init(global: &Global, servers: Vec<(u64, String)>, level: Option<FeatureLevel>) -> Result {
    let servers = if servers.is_empty() {
        (1..).zip(global.endpoints.iter().cloned()).collect()
    } else {
        servers
    };
    refuse_second_cluster(global, &servers).await?;
    let cluster_id = initialize(global, &servers, level).await?;
    let server = |(id, endpoint): (u64, String)| InitializedServer {
        id: id.into(),
        endpoint,
    };
    let servers = servers.into_iter().map(server).collect();
    let initialized = Initialized {
        cluster_id,
        servers,
    };
    render::print(global.output, &initialized)
}

/// The view of `cluster status`, whose table omits the rings.
#[derive(Serialize)]
#[serde(transparent)]
struct Servers(ClusterView);

impl Render for Servers {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.servers_table(out)?;
        if !self.0.cluster_id.is_empty() {
            writeln!(out, "\ncluster ID {}", self.0.cluster_id)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_numbered_from_one() {
        assert_eq!(parse_server("1=h:7001"), Ok((1, "h:7001".to_owned())));
        assert!(parse_server("0=h:7001").is_err());
        assert!(parse_server("h:7001").is_err());
    }
}
