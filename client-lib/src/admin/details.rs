//! Machine-readable details of failed admin calls.
//!
//! The variants of [`AdminError`] cannot gain fields without breaking callers that match on them,
//! so the client keeps the details beside its errors.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, PoisonError},
};

use annulus_ring::Endpoint;

use super::{AdminClient, AdminError};

/// The maximum number of distinct errors in an [`ErrorLog`].
const CAPACITY: usize = 256;

/// What a program can know about an [`AdminError`] without reading its message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorDetails {
    /// The rejection's `ErrorInfo` metadata: `ring`, `node`, `change`, `plan`, `slots` and `cause`,
    /// where they apply. An older server sends fewer keys or none.
    pub metadata: BTreeMap<String, String>,
    /// The endpoints whose last attempt failed in the TLS handshake.
    pub handshake_failed: BTreeSet<Endpoint>,
    /// The endpoints in `handshake_failed` whose certificate is valid but lacks the server role.
    pub wrong_role: BTreeSet<Endpoint>,
    /// The silent endpoints that stopped the call because they may belong to another cluster. See
    /// [`AdminClient::check_endpoints`].
    pub unidentified: BTreeSet<Endpoint>,
}

/// A bounded log of the [`ErrorDetails`] of the last 256 distinct errors that had details. Clones share the
/// log.
#[derive(Clone, Debug, Default)]
pub struct ErrorLog(Arc<Mutex<VecDeque<(AdminError, ErrorDetails)>>>);

impl ErrorLog {
    /// Returns the details of the latest call that failed with `error`, or empty details if it had none.
    #[must_use]
    pub fn details(&self, error: &AdminError) -> ErrorDetails {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.iter().find(|(known, _)| known == error);
        entry
            .map(|(_, details)| details.clone())
            .unwrap_or_default()
    }

    pub(super) fn record(&self, error: &AdminError, details: ErrorDetails) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|(known, _)| known != error);
        if details != ErrorDetails::default() {
            entries.push_front((error.clone(), details));
            entries.truncate(CAPACITY);
        }
    }
}

impl AdminClient {
    /// Returns the details of an error from this client or a clone. Call this soon after the failure,
    /// because the [`ErrorLog`] is bounded.
    #[must_use]
    pub fn error_details(&self, error: &AdminError) -> ErrorDetails {
        self.errors.details(error)
    }

    /// Makes the client record details in `log`, which several clients may share.
    #[must_use]
    pub fn with_error_log(mut self, log: ErrorLog) -> Self {
        self.errors = log;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_admin_client_keeps_the_details_of_only_its_latest_errors() {
        let error = |number: usize| AdminError::Invalid {
            message: number.to_string(),
        };
        let details = |number: usize| ErrorDetails {
            metadata: [("change".to_owned(), number.to_string())].into(),
            ..ErrorDetails::default()
        };
        let log = ErrorLog::default();
        for number in 0..=CAPACITY {
            log.record(&error(number), details(number));
        }
        assert_eq!(log.details(&error(0)), ErrorDetails::default());
        assert_eq!(log.details(&error(1)), details(1));
        log.record(&error(1), ErrorDetails::default());
        assert_eq!(log.details(&error(1)), ErrorDetails::default());
    }
}
