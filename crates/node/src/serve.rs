//! Runs one node of the key-value store, for `annulus kv serve` or with a user's services.

use std::num::NonZeroU32;

use annulus_cli_base::{
    daemon::{
        cannot_start,
        config::required,
        flags::{Daemon, DaemonArgs, NodeArgs},
        keys::{DAEMON, GLOBAL, Keys, NODE, STOP},
        stopping::{StopArgs, Stopping},
    },
    exit::{Failure, Result},
    input::{Global, values},
};
use annulus_kv::{KvConfig, Server, Services};
use annulus_security::Limits;
use clap::Args;
use serde::Deserialize;

use crate::{
    copying::{self, CopyingArgs},
    join::{self, JoinArgs, Joiner},
    storage::StorageArgs,
};

const OWN_KEYS: &str = "engine memory ease_copies shadow_reads replicate_delay_ms";
/// The keys of the configuration file.
pub const KEYS: Keys = Keys(
    "kv serve",
    &[
        NODE,
        DAEMON,
        GLOBAL,
        copying::KEYS,
        join::KEYS,
        STOP,
        OWN_KEYS,
    ],
    &[],
);

/// Adds a user's services.
pub type Setup = Box<dyn FnOnce(&mut Services) + Send>;

/// `annulus kv serve`.
#[derive(Clone, Debug, Default, Args)]
pub struct KvServeArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    storage: StorageArgs,
    #[command(flatten)]
    copying: CopyingArgs,
    #[command(flatten)]
    joining: JoinArgs,
    #[command(flatten)]
    stop: StopArgs,
    /// Do not slow down transfers when they delay client requests
    #[arg(long)]
    pub no_ease: bool,
    /// Before a switch, repeat one in N reads on the incoming replica, and recopy the slot on a
    /// mismatch [default: off]
    #[arg(long, value_name = "N")]
    pub shadow_reads: Option<u32>,
    /// Delay replication responses (for tests)
    #[arg(long, hide = true, value_name = "MS")]
    pub replicate_delay_ms: Option<u64>,
}

#[derive(Deserialize)]
struct File {
    ease_copies: Option<bool>,
    shadow_reads: Option<u32>,
    replicate_delay_ms: Option<u64>,
}

/// Runs the node until a signal arrives.
pub async fn run(global: &Global, args: &KvServeArgs, keys: Keys, setup: Option<Setup>) -> Result {
    let daemon = Daemon::load(global, &args.daemon, keys)?;
    let config = settings(&daemon, args)?;
    let storage = args.storage.merge(&daemon.file)?;
    let joining = args.joining.merge(&daemon.file)?;
    let (ring, id) = (&config.ring, &config.node_id);
    let joiner = Joiner::new(&joining, &daemon.global, ring, id);
    let stopping = Stopping::listen(&daemon, &args.stop).await?;
    // A startup error may suggest a command with the placeholders `RING NODE`. Fill in the real names.
    let names = format!("{} {}", config.ring, config.node_id);
    let has_services = setup.is_some();
    let start = match setup {
        Some(setup) => Server::start_with_services(config, storage, setup),
        None => Server::start_with_store(config, Limits::default(), storage),
    };
    // Converting a data directory can take hours. The store opens on a blocking thread, and survives
    // an exit at any point.
    let started = tokio::select! {
        biased;
        started = start => started,
        () = stopping.requested() => {
            eprintln!("stopped while opening the store; the next start continues from here");
            return Ok(());
        }
    };
    let server =
        started.map_err(|error| cannot_start(error.to_string().replace("RING NODE", &names)))?;
    let next = "restart the process; it recovers from its data directory";
    eprintln!("listening on {}", server.local_addr());
    let join = async {
        if has_services {
            server.has_suitable_ring().await;
        }
        joiner.run(|| server.status()).await;
    };
    tokio::select! {
        biased;
        () = stopping.wait(join, |away, timeout| server.hand_over(away, timeout)) => {}
        reason = server.unsuitable_ring(), if has_services => return Err(Failure::refused(reason, "")),
        reason = server.ended() => return Err(Failure::failed(reason, next)),
    }
    server.shutdown().await;
    Ok(())
}

fn settings(daemon: &Daemon, args: &KvServeArgs) -> Result<KvConfig> {
    let file: File = daemon.file.parse()?;
    let mut copy_limits = args.copying.merge(&daemon.file)?;
    copy_limits.eases = file.ease_copies.unwrap_or(copy_limits.eases) && !args.no_ease;
    let listen = daemon.listen()?;
    if let Some(address) = daemon.metrics {
        daemon.allow("--metrics", address)?;
    }
    let control = values::endpoints(&daemon.global.endpoints, "--endpoints")?;
    let node = args.node.merge(&daemon.file)?;
    let dir = required(node.data_dir, "--data-dir", "data_dir")?;
    let shadow_reads = args.shadow_reads.or(file.shadow_reads);
    let replicate_delay_ms = args.replicate_delay_ms.or(file.replicate_delay_ms);
    Ok(KvConfig {
        advertise: node.advertise,
        weight: node.weight,
        metrics_listen: daemon.metrics,
        copy_limits,
        shadow_reads: shadow_reads.and_then(NonZeroU32::new),
        replicate_delay_ms: replicate_delay_ms.unwrap_or(0),
        dial: daemon.tls.clone().into(),
        insecure: daemon.insecure,
        ..KvConfig::new(dir, listen, node.ring, node.id, node.zone, control)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_cli_base::daemon::testing::parse;

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text = "ring = 'r'\nnode = 'file'\nlisten = '127.0.0.1:1'\ndata_dir = 'd'\nweight = 7\n\
                    copy_streams = 2\nserve_streams = 3\nease_copies = false\nshadow_reads = 9\n\
                    metrics_listen = '127.0.0.1:2'";
        let (global, args, _file) = parse::<KvServeArgs>("--node flag --zone z --streams 0", text);
        let daemon = Daemon::load(&global, &args.daemon, KEYS).expect("known keys");
        let config = settings(&daemon, &args).expect("complete");
        assert_eq!(
            (config.node_id.as_str(), config.ring.as_str()),
            ("flag", "r")
        );
        assert_eq!(Some(config.weight), annulus_ring::Weight::new(7));
        assert_eq!(config.metrics_listen.map(|address| address.port()), Some(2));
        assert_eq!(config.shadow_reads, NonZeroU32::new(9));
        let limits = config.copy_limits;
        assert_eq!(limits.streams_in, None);
        assert_eq!(limits.streams_out.map(usize::from), Some(3));
        assert!(!limits.eases);
    }
}
