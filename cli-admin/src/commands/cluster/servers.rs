//! `annulus cluster add`, `remove`, `replace`, `set-address` and `transfer-leader`.

use std::{
    io::{self, Write},
    time::Instant,
};

use annulus_client::{AdminClient, AdminError};
use annulus_membership::rejection::cause;
use annulus_proto::v1;
use annulus_ring::Endpoint;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    admin::failure,
    exit::Result,
    input::{Global, values::from_one},
    output::render::{self, Render, Wide},
};

/// A change to the servers.
#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Add a server as a learner, and promote it once it has caught up
    #[command(after_help = "Example:\n  annulus cluster add 4=127.0.0.1:7004")]
    Add {
        /// A running server with a new ID and an empty data directory
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_server)]
        server: (u64, Endpoint),
    },
    /// Remove a server permanently
    Remove {
        /// Server ID
        #[arg(value_parser = from_one::<u64>)]
        id: u64,
    },
    /// Replace a running or lost server with a new one
    #[command(after_help = "Example:\n  annulus cluster replace 3 4=127.0.0.1:7004")]
    Replace {
        /// ID of the server to remove
        #[arg(value_parser = from_one::<u64>)]
        old: u64,
        /// A running server with a new ID and an empty data directory
        #[arg(value_name = "NEW=HOST:PORT", value_parser = parse_server)]
        new: (u64, Endpoint),
    },
    /// Record a server's new address
    SetAddress {
        /// Server ID
        #[arg(value_parser = from_one::<u64>)]
        id: u64,
        /// Address at which the server is now running
        #[arg(value_name = "HOST:PORT")]
        address: Endpoint,
    },
    /// Make another server the leader
    TransferLeader {
        /// ID of the new leader
        #[arg(value_parser = from_one::<u64>)]
        id: u64,
    },
}

fn parse_server(text: &str) -> Result<(u64, Endpoint), String> {
    let (id, address) = super::parse_server(text)?;
    let endpoint = Endpoint::new(address).map_err(|error| error.to_string())?;
    Ok((id, endpoint))
}

impl ServerCommand {
    async fn send(&self, admin: &AdminClient) -> Result<v1::ServerChangeResponse, AdminError> {
        match self {
            Self::Add { server } => admin.add_server(server.0, &server.1).await,
            Self::Remove { id } => admin.remove_server(*id).await,
            Self::Replace { old, new } => admin.replace_server(*old, new.0, &new.1).await,
            Self::SetAddress { id, address } => admin.set_server_address(*id, address).await,
            Self::TransferLeader { id } => admin.transfer_leadership(*id).await,
        }
    }

    /// Whether a refusal may only mean that the named server is still starting.
    fn may_be_starting(&self, error: &AdminError) -> bool {
        // Retry only while the server is unreachable. The leader returns its other `ServerNotReady`
        // rejections at once, and they are permanent, so retrying them would spin.
        matches!(
            self,
            Self::Add { .. } | Self::Replace { .. } | Self::SetAddress { .. }
        ) && failure::metadata(error)
            .get("cause")
            .is_some_and(|found| found == cause::SERVER_UNAVAILABLE)
    }

    fn summary(&self) -> String {
        match self {
            Self::Add { server } => format!("server {} is a voter", server.0),
            Self::Remove { id } => format!("server {id} is removed and can be stopped"),
            Self::Replace { old, new } => format!(
                "server {} replaced server {old}, which can be stopped",
                new.0
            ),
            Self::SetAddress { id, address } => format!("server {id} is at {address}"),
            Self::TransferLeader { id } => format!("server {id} is the leader"),
        }
    }
}

/// Repeats the request until the change is complete. The leader delays each response, so the loop does
/// not spin.
pub async fn run(global: &Global, command: &ServerCommand) -> Result {
    let admin = global.admin()?;
    // `--endpoints` may name only the server that is leaving.
    admin.sync_servers().await?;
    let mut shown = String::new();
    let began = Instant::now();
    let response = loop {
        let progress = match command.send(&admin).await {
            Ok(response) if response.done => break response,
            Ok(response) => format!("waiting for {}", response.waiting_for),
            Err(ref error @ AdminError::Refused { ref message, .. })
                if command.may_be_starting(error) && began.elapsed() < global.timeout =>
            {
                format!("retrying: {message}")
            }
            Err(error) => return Err(error.into()),
        };
        if progress != shown {
            shown = progress;
            eprintln!("{shown}");
        }
    };
    render::print_notes(&response.notes);
    let changed = Changed {
        summary: command.summary(),
        voters: response.voters.into_iter().map(Wide).collect(),
        learners: response.learners.into_iter().map(Wide).collect(),
        leader_id: (response.leader_id != 0).then_some(Wide(response.leader_id)),
        notes: response.notes,
    };
    render::print(global.output, &changed)
}

#[derive(Serialize)]
struct Changed {
    #[serde(skip)]
    summary: String,
    voters: Vec<Wide>,
    learners: Vec<Wide>,
    leader_id: Option<Wide>,
    notes: Vec<String>,
}

impl Render for Changed {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.summary)?;
        for (role, ids) in [("voters", &self.voters), ("learners", &self.learners)] {
            if !ids.is_empty() {
                writeln!(out, "{role}: {}", render::commas(ids))?;
            }
        }
        Ok(())
    }
}
