//! The operator commands. Each module owns its arguments, its API call and its view.

pub mod access;
mod apply;
pub mod audit;
mod backup;
mod cert;
pub mod change;
pub mod check;
pub mod cluster;
pub mod explain;
pub mod external;
mod follow;
pub mod moves;
pub mod node;
pub mod plan;
pub mod repeat;
pub mod ring;
mod status;
mod watch;
pub mod watchers;
mod why_kept;
mod zone;

use clap::Subcommand;
use futures::future::LocalBoxFuture;

use crate::{exit::Result, input::Global};

/// The commands that administer and inspect a cluster.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Initialize, inspect and upgrade the control plane
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Save, verify and restore control-plane backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Create, bootstrap, configure and inspect rings
    #[command(subcommand)]
    Ring(ring::RingCommand),
    /// Make a ring match a file of settings, members and weights
    #[command(after_help = apply::AFTER_HELP)]
    Apply(apply::ApplyArgs),
    /// Join, drain, replace and inspect data nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Drain a whole zone
    #[command(subcommand)]
    Zone(zone::ZoneCommand),
    /// List, show and wait for changes
    #[command(subcommand)]
    Change(change::ChangeCommand),
    /// List the moves of an external ring, or perform their tasks by hand
    #[command(subcommand)]
    Move(moves::MoveCommand),
    /// Preview, compare and commit membership changes
    #[command(subcommand)]
    Plan(plan::PlanCommand),
    /// Explain a key's placement or a change's progress
    #[command(subcommand)]
    Explain(explain::ExplainCommand),
    /// Show why retained replicas have not been deleted
    #[command(after_help = "Example:\n  annulus why-kept users n1")]
    WhyKept(why_kept::WhyKeptArgs),
    /// Show the leader, rings, nodes and running changes
    #[command(after_help = "Example:\n  annulus status users")]
    Status(status::StatusArgs),
    /// Check cluster health and suggest a remedy for each finding
    #[command(after_help = "Example:\n  annulus check --strict")]
    Check(check::CheckArgs),
    /// Stream a ring's epochs and what changed in each
    #[command(after_help = "Example:\n  annulus watch users -o json")]
    Watch(watch::WatchArgs),
    /// Show each watcher's epoch and lag
    #[command(after_help = "Example:\n  annulus watchers users")]
    Watchers(watchers::WatchersArgs),
    /// Create a CA and issue TLS certificates
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Revoke and restore identities
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// List who changed what, when and why
    #[command(after_help = "Example:\n  annulus audit")]
    Audit(audit::AuditArgs),
}

/// Runs the parsed command.
pub fn run(global: &Global, command: Command) -> LocalBoxFuture<'_, Result> {
    Box::pin(async move {
        match command {
            Command::Access(command) => access::run(global, command).await,
            Command::Apply(args) => apply::run(global, &args).await,
            Command::Audit(args) => audit::run(global, &args).await,
            Command::Backup(command) => backup::run(global, &command).await,
            Command::Cert(command) => cert::run(global, &command),
            Command::Change(command) => change::run(global, command).await,
            Command::Check(args) => check::run(global, &args).await,
            Command::Cluster(command) => cluster::run(global, command).await,
            Command::Explain(command) => explain::run(global, command).await,
            Command::Move(command) => moves::run(global, command).await,
            Command::Node(command) => node::run(global, command).await,
            Command::Plan(command) => plan::run(global, command).await,
            Command::Ring(command) => ring::run(global, command).await,
            Command::Status(args) => status::run(global, &args).await,
            Command::Watch(args) => watch::run(global, &args).await,
            Command::Watchers(args) => watchers::run(global, &args).await,
            Command::WhyKept(args) => why_kept::run(global, &args).await,
            Command::Zone(command) => zone::run(global, command).await,
        }
    })
}

#[cfg(test)]
#[derive(Debug, clap::Parser)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}
