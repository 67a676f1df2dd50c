//! Command-line input that several commands share.

pub mod accept;
pub mod balance;
pub mod key;
pub(crate) mod map;
pub mod slots;
pub mod stores;
pub mod table;

pub use annulus_cli_base::input::{DEFAULT_ENDPOINTS, Global, config, tls, values};
