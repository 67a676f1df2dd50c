//! Runs your gRPC services on the nodes of a replicated store. A handler runs on the node that owns a hash tag, and
//! gets serializable transactions on that tag's keys. Joins, drains, failover, repair and backups come from the store.
//!
//! ```no_run
//! use annulus_node::{Node, Tags};
//! # use annulus_node::client::v1::watch_server::{Watch, WatchServer as GreeterServer};
//!
//! /// Call this from a handler. Returns whether the name was free.
//! async fn reserve(tags: &Tags, tenant: &str, name: String) -> Result<bool, tonic::Status> {
//!     tags.write(tenant, move |txn| {
//!         let is_free = txn.get(&name)?.is_none();
//!         txn.put(&name, "taken")?;
//!         Ok(is_free)
//!     })
//!     .await
//! }
//!
//! # fn main() {}
//! # mod program { use super::*; fn wrap<W: Watch>(greeter: fn(Tags) -> W) -> std::process::ExitCode {
//! // In `main`. The program takes the flags of `annulus kv serve`.
//! Node::from_args().run(move |services| services.add(GreeterServer::new(greeter(services.tags()))))
//! # } }
//! ```
//!
//! Callers route by the tag, with a [`RingChannel`](client::grpc::RingChannel).

/// Shadows the standard macro, which panics if standard error is a closed pipe.
macro_rules! eprintln {
    ($($arg:tt)+) => {
        annulus_cli_base::logging::message(tracing::Level::INFO, &format!($($arg)+))
    };
}

// The `annulus` binary builds `kv serve` and its other data nodes from these. They have no stable API.
#[doc(hidden)]
pub mod copying;
#[doc(hidden)]
pub mod join;
#[doc(hidden)]
pub mod process;
#[doc(hidden)]
pub mod rejoin;
#[doc(hidden)]
pub mod serve;
#[doc(hidden)]
pub mod storage;

use std::process::ExitCode;

pub use annulus_client::{self as client, BoxError};
pub use annulus_kv::{self as kv, Entry, OwnedTags, Services, Tags, Txn};
pub use annulus_ring::Slot;
pub use bytes::Bytes;

use annulus_cli_base::{input::Global, logging};
use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::serve::KvServeArgs;

/// A node's settings: the flags, environment variables and configuration file of `annulus kv serve`.
///
/// To add flags of your own, flatten it into your `clap` parser instead of calling [`Self::from_args`].
#[derive(Clone, Debug)]
pub struct Node {
    global: Global,
    args: KvServeArgs,
}

impl Node {
    /// Reads the program's command line. After `--help` or an error, it prints that and exits.
    #[must_use]
    pub fn from_args() -> Self {
        let command = Self::augment_args(Command::new("annulus-node"))
            .about("Run a data node")
            .version(env!("CARGO_PKG_VERSION"));
        let node = command
            .try_get_matches()
            .and_then(|matches| Self::from_arg_matches(&matches));
        node.unwrap_or_else(|error| process::usage_error(&error))
    }

    /// Starts logging and a tokio runtime, and calls `setup` in it. Then runs the node until SIGTERM or Ctrl-C, when it
    /// hands its slots over. Call it from a `main` that is not `async`, and return its result.
    ///
    /// The node exits with an error if its ring is not durable or has no hash tags.
    #[must_use = "return it from `main`"]
    pub fn run(self, setup: impl FnOnce(&mut Services) + Send + 'static) -> ExitCode {
        let Self { global, args } = &self;
        let result = process::start(global, true).and_then(|runtime| {
            let result =
                runtime.block_on(serve::run(global, args, serve::KEYS, Some(Box::new(setup))));
            // A closure may still be running.
            runtime.shutdown_background();
            result
        });
        let code = process::end(result, None, global.output);
        logging::stderr::flush();
        code
    }
}

impl Args for Node {
    fn augment_args(command: Command) -> Command {
        // Their documentation would replace the program's description.
        let (about, long_about) = (
            command.get_about().cloned(),
            command.get_long_about().cloned(),
        );
        let command = Global::augment_args(KvServeArgs::augment_args(command));
        let hide = |arg: clap::Arg| arg.hide(true);
        let command = command.mut_arg("output", hide).mut_arg("reason", hide);
        command
            .about(about.unwrap_or_default())
            .long_about(long_about.map_or(
                clap::builder::Resettable::Reset,
                clap::builder::Resettable::Value,
            ))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Node {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut global = Global::from_arg_matches(matches)?;
        global.normalize(matches);
        let args = KvServeArgs::from_arg_matches(matches)?;
        Ok(Self { global, args })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
