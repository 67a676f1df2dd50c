//! Moves the slots of an external ring between stock PostgreSQL servers.

mod adopt;
mod catalog;
mod catalog_cache;
mod config;
mod connect;
mod error;
mod install;
mod notices;
mod prepared;
mod quote;
mod repair;
mod requirements;
mod review;
mod secrets;
mod shared_rows;
mod tables_file;
mod tasks;
mod tls;

pub use adopt::{Login, Migration, MigrationShard, NewShard, draft};
pub use config::{Config, ReferenceTable, SlotFunction, TableConfig};
pub use connect::{Connection, connect};
pub use error::{Error, Problem};
pub use install::{Progress, Setup, grants};
pub use review::{Review, SetupError};
pub use tables_file::TablesFile;
pub use tasks::PostgresMover;
pub use tls::{Tls, TlsMode};
