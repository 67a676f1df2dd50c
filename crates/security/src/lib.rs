//! Mutual TLS, roles and per-caller limits.
//!
//! A certificate carries an [`Identity`]. [`Tls`] holds a process's credentials, reloads them and
//! dials with them. `Gate` (feature `server`) accepts connections, applies the [`policy`] and
//! passes a [`Caller`] to each handler. `Authority` (feature `issue`) issues certificates.
//! [`KeptChannel`] replaces a connection that has reached the wrong party.

mod caller;
mod certificate;
mod credentials;
mod dial;
mod error;
mod expiry;
#[cfg(feature = "server")]
mod gate;
mod handshake;
mod identity;
#[cfg(feature = "issue")]
mod issue;
mod kept;
mod limits;
pub mod policy;
mod requirement;
mod stream;
mod tls;

pub use caller::{CALLER_HEADER, Caller};
pub use credentials::TlsFiles;
pub use dial::{Expect, handshake_failure, is_wrong_role};
pub use error::Error;
pub use expiry::Expiry;
#[cfg(feature = "server")]
pub use gate::{Connection, Gate, Incoming, Upload};
pub use identity::{Identity, Role};
#[cfg(feature = "issue")]
pub use issue::{Authority, CA_VALIDITY, CERT_VALIDITY, Coverage, Issued};
pub use kept::{KeptChannel, MISDIRECTED_HEADER};
pub use limits::Limits;
pub use tls::{Mode, Tls};
pub use tokio_rustls::{self, rustls};
