//! The steps around the guard: drafting a tables file, preparing a database, and migrating all shards.

mod classify;
mod draft;
mod dump;
mod login;
mod migration;
mod new_shard;
mod subscription;

pub(crate) use classify::LEDGERS;
pub use draft::draft;
pub use login::Login;
pub use migration::{Migration, MigrationShard};
pub use new_shard::NewShard;
