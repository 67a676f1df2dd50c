//! Machine-readable details of failed admin calls.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::Endpoint;

use super::{AdminClient, AdminError};

/// What a program can know about an [`AdminError`] without reading its message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorDetails {
    /// The rejection's `ErrorInfo` metadata: `ring`, `node`, `change`, `plan`, `slots` and `cause`,
    /// where they apply.
    pub metadata: BTreeMap<String, String>,
    /// The endpoints whose last attempt failed in the TLS handshake.
    pub handshake_failed: BTreeSet<Endpoint>,
    /// The endpoints in `handshake_failed` whose certificate is valid but lacks the server role.
    pub wrong_role: BTreeSet<Endpoint>,
    /// The silent endpoints that stopped the call because they may belong to another cluster. See
    /// [`AdminClient::check_endpoints`].
    pub unidentified: BTreeSet<Endpoint>,
}

impl AdminError {
    /// A rejection without metadata.
    #[must_use]
    pub fn refused(name: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Refused {
            name: name.into(),
            message: message.into(),
            details: Box::default(),
        }
    }

    /// Empty unless the request was refused, or no server was available.
    #[must_use]
    pub fn details(&self) -> ErrorDetails {
        match self {
            Self::Refused { details, .. } | Self::Unavailable { details, .. } => {
                (**details).clone()
            }
            Self::Invalid { .. } | Self::Unknown { .. } | Self::Broken { .. } => {
                ErrorDetails::default()
            }
        }
    }
}

impl AdminClient {
    /// See [`AdminError::details`].
    #[must_use]
    pub fn error_details(&self, error: &AdminError) -> ErrorDetails {
        error.details()
    }
}
