//! Admin errors, classified by how the caller should react.

use annulus_proto::{grpc, v1};
use annulus_ring::Endpoint;
use tonic::{Code, Status};

use super::ErrorDetails;
use crate::explain;

/// Why an admin call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The control plane rejected the request. Nothing changed, and a retry will not help.
    #[error("refused: {message} ({name})")]
    Refused {
        /// The rejection's name, such as `NotRegistered`.
        name: String,
        /// An explanation, with the next step to take.
        message: String,
        /// What the rejection concerns.
        details: Box<ErrorDetails>,
    },
    /// The request is malformed. Nothing changed.
    #[error("invalid: {message}")]
    Invalid {
        /// What is wrong with the request.
        message: String,
    },
    /// No server could handle the request. Nothing changed.
    #[error("unavailable: {}", list(tried))]
    Unavailable {
        /// Each server that was tried, with its last error.
        tried: Vec<(Endpoint, String)>,
        /// The servers that failed in the TLS handshake, or could not be identified.
        details: Box<ErrorDetails>,
    },
    /// The request was sent, but its outcome is unknown. It is safe to retry with the same request ID.
    /// Otherwise, check the status first.
    #[error("outcome unknown: {}", list(tried))]
    Unknown {
        /// Each server that was tried, with its last error.
        tried: Vec<(Endpoint, String)>,
    },
    /// A server's response is corrupt.
    #[error("{endpoint} returned an invalid response: {what}")]
    Broken {
        /// The server that sent the response.
        endpoint: Endpoint,
        /// What is wrong with the response.
        what: String,
    },
}

impl AdminError {
    /// Whether the same call, with the same request id, may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::Unknown { .. } => true,
            Self::Refused { .. } | Self::Invalid { .. } | Self::Broken { .. } => false,
        }
    }

    /// Whether a caller without a deadline should wait and repeat a read. It also outlasts a quota or a
    /// disaster recovery.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Refused { name, .. } => {
                let name = name.as_str();
                QUOTAS.contains(&name) || [NOT_INITIALISED, RECOVERING].contains(&name)
            }
            _ => self.is_retryable(),
        }
    }
}

pub(super) fn list(tried: &[(Endpoint, String)]) -> String {
    if tried.is_empty() {
        return "the deadline passed before any server was called".to_owned();
    }
    let each = tried
        .iter()
        .map(|(endpoint, why)| format!("{endpoint}: {why}"));
    each.collect::<Vec<_>>().join("; ")
}

const UNSUPPORTED: &str =
    "does not support this call (an older version, or not a control-plane server)";

impl AdminError {
    /// Whether some endpoint does not implement the call, as an older server or a relay may answer.
    #[must_use]
    pub fn is_unsupported_by_any(&self) -> bool {
        matches!(self, Self::Unavailable { tried, .. } if tried.iter().any(|(_, reason)| reason == UNSUPPORTED))
    }

    /// Whether every endpoint answered that it does not implement the call.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Unavailable { tried, .. } if !tried.is_empty() && tried.iter().all(|(_, reason)| reason == UNSUPPORTED))
    }
}

/// The rejection from a server that knows of no cluster. It ends the call only if every server returns it.
pub(super) const NOT_INITIALISED: &str = "NotInitialised";

const RECOVERING: &str = "Recovering";

const QUOTAS: [&str; 3] = ["RateLimited", "TooManyConnections", "TooManyStreams"];

/// What one server's failure means for the call.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Every server would return this error, so the call ends.
    Final(AdminError),
    /// Access control or a rate limit refused this attempt. An earlier attempt may still have been applied.
    Denied(AdminError),
    /// The TLS handshake failed, so nothing was sent.
    NoHandshake { why: String, wrong_role: bool },
    /// This server did not run the request. Another server may succeed.
    NotDone(String),
    /// This server is running but did nothing, for example during an election.
    NotNow(String),
    /// This server did not run the request, because it knows of no initialized cluster.
    NotInitialised(String),
    /// This server did not run the request, because it belongs to another cluster.
    Foreign(String),
    /// This server may have applied the request.
    MayBeDone(String),
}

/// Classifies a gRPC status.
pub(super) fn classify(status: &Status) -> Outcome {
    if crate::security::handshake_failure(status).is_some() {
        return Outcome::NoHandshake {
            why: explain::status(status),
            wrong_role: crate::security::is_wrong_role(status),
        };
    }
    if explain::is_no_http2(status) {
        let why = explain::status(status);
        return Outcome::NotDone(format!("not a gRPC server ({why})"));
    }
    if explain::is_no_grpc(status) {
        let why = explain::status(status);
        return Outcome::MayBeDone(format!("not a gRPC server, or a proxy's error ({why})"));
    }
    if explain::is_transport(status) {
        let why = explain::status(status);
        return if explain::never_sent(status) {
            Outcome::NotDone(why)
        } else {
            Outcome::MayBeDone(why)
        };
    }
    let message = status.message().to_owned();
    let refused = |name: String, message: String| AdminError::Refused {
        name,
        message,
        details: Box::new(ErrorDetails {
            metadata: grpc::error_metadata(status),
            ..ErrorDetails::default()
        }),
    };
    let cause = grpc::cause(status);
    match (status.code(), cause) {
        (Code::Unavailable, Some(cause)) if cause.name == NOT_INITIALISED => {
            Outcome::NotInitialised(cause.message)
        }
        (_, Some(cause)) if cause.name == grpc::WRONG_CLUSTER => Outcome::Foreign(cause.message),
        // The ring stays in disaster recovery until an operator ends it, so retrying would not help.
        (Code::Unavailable, Some(v1::Refused { name, message })) if name == RECOVERING => {
            Outcome::Final(refused(name, message))
        }
        // The servers use this code for no leader, no quorum and shutdown. Nothing was appended to the
        // log.
        (Code::Unavailable, Some(_)) => Outcome::NotNow(explain::status(status)),
        (Code::DeadlineExceeded, _) => Outcome::MayBeDone(explain::status(status)),
        (_, Some(v1::Refused { name, message }))
            if explain::is_denied(status) || QUOTAS.contains(&name.as_str()) =>
        {
            Outcome::Denied(refused(name, message))
        }
        // Any other named rejection was decided before the request was proposed to Raft.
        (_, Some(v1::Refused { name, message })) => Outcome::Final(refused(name, message)),
        // A proxy or a gRPC library refuses with these codes before it passes a request on. It knows nothing of
        // earlier attempts.
        (Code::InvalidArgument | Code::OutOfRange, None) => {
            Outcome::Denied(AdminError::Invalid { message })
        }
        (
            Code::FailedPrecondition
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Unauthenticated,
            None,
        ) => {
            let name = format!("{:?}", status.code());
            Outcome::Denied(refused(name, message))
        }
        (Code::Unimplemented, None) => Outcome::NotDone(UNSUPPORTED.to_owned()),
        (
            Code::Ok
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::Cancelled
            | Code::Unknown
            | Code::Aborted
            | Code::Internal
            | Code::DataLoss,
            None,
        ) => Outcome::MayBeDone(explain::status(status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_details(code: Code) -> Status {
        grpc::error(code, "NotRegistered", "start it", [].into())
    }

    #[test]
    fn rejection_name_is_read_from_the_status_details() {
        let refused = Outcome::Final(AdminError::refused("NotRegistered", "start it"));
        for code in [
            Code::FailedPrecondition,
            Code::NotFound,
            Code::InvalidArgument,
            Code::ResourceExhausted,
            Code::Aborted,
        ] {
            assert_eq!(classify(&with_details(code)), refused, "{code:?}");
        }
        let bare = Status::failed_precondition("text");
        let Outcome::Denied(AdminError::Refused { name, message, .. }) = classify(&bare) else {
            panic!("{bare:?} is a refusal without a name");
        };
        assert_eq!((&*name, &*message), ("FailedPrecondition", "text"));
    }

    #[test]
    fn status_codes_distinguish_invalid_unapplied_and_unknown_outcomes() {
        let invalid = classify(&Status::invalid_argument("empty id"));
        assert_eq!(
            invalid,
            Outcome::Denied(AdminError::Invalid {
                message: "empty id".into()
            })
        );
        // `Unavailable` stays retryable even with details: a leaderless server has rejected nothing.
        assert!(matches!(
            classify(&with_details(Code::Unavailable)),
            Outcome::NotNow(_)
        ));
        assert!(matches!(
            classify(&Status::unimplemented("")),
            Outcome::NotDone(_)
        ));
        let proposed = with_details(Code::DeadlineExceeded);
        assert!(matches!(classify(&proposed), Outcome::MayBeDone(_)));
        for code in [
            Code::Unknown,
            Code::Internal,
            Code::Aborted,
            Code::Unavailable,
            Code::ResourceExhausted,
        ] {
            let bare = Status::new(code, "text");
            assert!(matches!(classify(&bare), Outcome::MayBeDone(_)), "{code:?}");
        }
    }
}
