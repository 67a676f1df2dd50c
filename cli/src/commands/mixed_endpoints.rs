//! What each command does if `--endpoints` names servers of different clusters.

use std::time::Duration;

use annulus_cli_admin::commands::{
    Command as Operator, access::AccessCommand, change::ChangeCommand, cluster::ClusterCommand,
    moves::MoveCommand, node::NodeCommand, plan::PlanCommand, ring::RingCommand,
};
use tokio::{task::JoinHandle, time::timeout};

use super::{Command, kv::KvCommand, postgres::PostgresCommand};
use crate::{admin::survey, input::Global};

/// How long a finished command waits for its warning, so that a hung server delays it little.
const WARNING_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, PartialEq, Eq)]
enum Policy {
    /// The command changes something, or an action depends on its result.
    Refuse,
    Warn,
    /// The command is offline, is a daemon, or compares the endpoints itself.
    Skip,
}

fn policy(command: &Command) -> Policy {
    match command {
        Command::Operator(command) => operator_policy(command),
        Command::Kv(KvCommand::Serve(_) | KvCommand::Verify { .. })
        | Command::Dev(_)
        | Command::Serve(_)
        | Command::Relay(_)
        | Command::Redis(_)
        | Command::Agent(_)
        | Command::Haproxy(_)
        | Command::Simulate(_)
        | Command::Compare(_)
        | Command::Generate(_) => Policy::Skip,
        Command::Postgres(PostgresCommand::Mover(args)) if !args.is_daemon() => Policy::Refuse,
        Command::Postgres(PostgresCommand::Prepare(_)) => Policy::Refuse,
        Command::Postgres(PostgresCommand::Migrate(args)) if args.has_ring() => Policy::Refuse,
        Command::Postgres(_) => Policy::Skip,
        Command::Mover(args) if args.is_daemon() => Policy::Skip,
        Command::Kv(KvCommand::Import(_)) | Command::Mover(_) => Policy::Refuse,
        Command::Lookup(args) if args.snapshot.is_some() => Policy::Skip,
        Command::Ui(_) | Command::Lookup(_) | Command::Kv(_) => Policy::Warn,
    }
}

fn operator_policy(command: &Operator) -> Policy {
    match command {
        Operator::Cluster(
            ClusterCommand::Init { .. }
            | ClusterCommand::Recover(_)
            | ClusterCommand::Status { .. },
        )
        | Operator::Status(_)
        | Operator::Check(_)
        | Operator::Cert(_) => Policy::Skip,
        Operator::Ring(RingCommand::Balance(args)) if args.only_reads() => Policy::Warn,
        Operator::Ring(
            RingCommand::List { .. }
            | RingCommand::Show { .. }
            | RingCommand::Dump { .. }
            | RingCommand::Epochs { .. },
        )
        | Operator::Node(NodeCommand::List { .. } | NodeCommand::Show { .. })
        | Operator::Change(ChangeCommand::List { .. } | ChangeCommand::Show { .. })
        | Operator::Plan(PlanCommand::List { .. })
        | Operator::Access(AccessCommand::List { .. })
        | Operator::Move(MoveCommand::List { .. })
        | Operator::Explain(_)
        | Operator::WhyKept(_)
        | Operator::Watch(_)
        | Operator::Watchers(_)
        | Operator::Audit(_) => Policy::Warn,
        Operator::Cluster(_)
        | Operator::Backup(_)
        | Operator::Ring(_)
        | Operator::Apply(_)
        | Operator::Node(_)
        | Operator::Zone(_)
        | Operator::Change(_)
        | Operator::Move(_)
        | Operator::Plan(_)
        | Operator::Access(_) => Policy::Refuse,
    }
}

/// A comparison of the endpoints that runs beside a command, and prints a warning if they differ.
pub(super) struct Warning(Option<JoinHandle<()>>);

impl Warning {
    /// Gives the comparison a short time to end.
    pub(super) async fn finish(self) {
        if let Some(comparison) = self.0 {
            let _ = timeout(WARNING_TIMEOUT, comparison).await;
        }
    }
}

/// Makes the command's reads refuse mixed endpoints, or starts its warning.
pub(super) fn guard(global: &mut Global, command: &Command) -> Warning {
    let policy = policy(command);
    global.checks_reads = policy == Policy::Refuse;
    if policy != Policy::Warn || global.cluster_id.is_some() || global.endpoints.len() < 2 {
        return Warning(None);
    }
    // The command itself reports invalid options.
    let Ok(admin) = global.admin() else {
        return Warning(None);
    };
    let comparison = async move { survey::warn_of_mixed_clusters(&admin).await };
    Warning(Some(tokio::spawn(comparison)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn commands_that_gate_an_action_refuse_mixed_endpoints_and_other_reads_warn() {
        for (line, expected) in [
            ("apply -f ring.toml --dry-run", Policy::Refuse),
            ("node ok-to-restart r n1", Policy::Refuse),
            ("node at-risk r n1", Policy::Refuse),
            ("backup save file", Policy::Refuse),
            ("ring config r", Policy::Refuse),
            ("ring balance r --every 2s", Policy::Refuse),
            ("ring balance r", Policy::Warn),
            ("ring show r", Policy::Warn),
            ("lookup r key", Policy::Warn),
            ("lookup r key --snapshot file", Policy::Skip),
        ] {
            let cli = Cli::parse_from(["annulus"].into_iter().chain(line.split(' ')));
            assert_eq!(policy(&cli.command), expected, "{line}");
        }
    }
}
