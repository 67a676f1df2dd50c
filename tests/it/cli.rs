//! The command line and the daemons: input, messages, exit codes and settings.

mod bad_input;
pub mod daemons;
mod degraded_cluster;
mod dev;
mod external;
mod input_files;
mod kv;
mod messages;
mod mover;
mod oversized;
mod scripting;
mod watch;
