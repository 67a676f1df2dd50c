//! Converts between openraft's messages and protobuf. openraft's own serde forms are not a stable wire
//! format.

use annulus_proto::v1;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use super::types::{LogEntry, LogId, Payload, RaftEntry, TypeConfig, Vote, log_id};
use super::{codec, stored};

/// The size limit of a Raft message, sent or received. It fits one entry of the maximum size.
pub(super) const MAX_MESSAGE_BYTES: usize = 12 << 20;

/// A malformed Raft message.
#[derive(Debug, thiserror::Error)]
pub(super) enum WireError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{field} has the value {found}, which this version does not support")]
    Unknown { field: &'static str, found: i32 },
    #[error("entry {index}: {reason}")]
    Entry {
        index: u64,
        reason: codec::CodecError,
    },
    #[error("entries are not consecutive: {found} follows {before}")]
    Order { before: u64, found: u64 },
    #[error("the response refers to a log position that the request did not contain")]
    OutOfRange,
}

/// The part of the log that an append covers. A response is encoded relative to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendRange {
    prev: Option<LogId>,
    /// Equals `prev` if the append has no entries.
    last: Option<LogId>,
}

impl AppendRange {
    pub(super) fn of(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        Self { prev, last }
    }

    /// Whether `result` acknowledges the whole append.
    pub(super) fn is_acknowledged_by(self, result: &AppendResult<TypeConfig>) -> bool {
        result.as_ref().is_ok_and(|matched| *matched == self.last)
    }
}

impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

pub(super) fn vote_out(vote: Vote) -> v1::RaftVote {
    v1::RaftVote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(super) fn vote_in(vote: Option<v1::RaftVote>) -> Result<Vote, WireError> {
    let vote = vote.ok_or(WireError::Missing("vote"))?;
    let leader_id = LeaderId {
        term: vote.term,
        voted_for: vote.node_id,
    };
    Ok(Vote {
        leader_id,
        committed: vote.committed,
    })
}

/// Encodes a log ID. Standard Raft ordering needs no node ID, so that field is always 0.
pub(super) fn log_id_out(id: LogId) -> v1::LogId {
    v1::LogId {
        term: id.leader_id.term,
        node_id: 0,
        index: id.index,
    }
}

#[allow(clippy::needless_pass_by_value)] // Taken by value, so that it can be passed to `Option::map`.
pub(super) fn log_id_in(id: v1::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(super) fn append_out(
    request: AppendEntriesRequest<TypeConfig>,
) -> std::io::Result<v1::AppendRequest> {
    use v1::raft_entry::Payload as Wire;
    let entries = request.entries.iter().map(|entry| {
        let payload = match &entry.payload {
            Payload::Blank => Wire::Blank(true),
            Payload::Normal(entry) => Wire::Normal(entry.json().clone()),
            Payload::Membership(voters) => {
                Wire::Membership(serde_json::to_vec(&stored::Membership(voters.clone()))?.into())
            }
        };
        Ok(v1::RaftEntry {
            log_id: Some(log_id_out(entry.log_id)),
            payload: Some(payload),
        })
    });
    Ok(v1::AppendRequest {
        vote: Some(vote_out(request.vote)),
        prev: request.prev_log_id.map(log_id_out),
        entries: entries.collect::<std::io::Result<_>>()?,
        leader_commit: request.leader_commit.map(log_id_out),
    })
}

pub(super) fn append_in(
    request: v1::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let prev_log_id = request.prev.map(log_id_in);
    let mut before = prev_log_id.map(|id| id.index);
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let entry = entry_in(entry)?;
        let found = entry.log_id.index;
        // openraft assumes that entries are consecutive, and would otherwise leave a gap in the log.
        let expected = before.map_or(0, |before| before.saturating_add(1));
        if found != expected {
            return Err(WireError::Order {
                before: before.unwrap_or(0),
                found,
            });
        }
        before = Some(found);
        entries.push(entry);
    }
    Ok(AppendEntriesRequest {
        vote: vote_in(request.vote)?,
        prev_log_id,
        entries,
        leader_commit: request.leader_commit.map(log_id_in),
    })
}

fn entry_in(entry: v1::RaftEntry) -> Result<RaftEntry, WireError> {
    use v1::raft_entry::Payload as Wire;
    let log_id = log_id_in(entry.log_id.ok_or(WireError::Missing("log_id"))?);
    let bad = |error: codec::CodecError| WireError::Entry {
        index: log_id.index,
        reason: error,
    };
    let payload = match entry.payload.ok_or(WireError::Missing("payload"))? {
        Wire::Blank(_) => Payload::Blank,
        Wire::Normal(json) => Payload::Normal(LogEntry::from_json(json).map_err(bad)?),
        Wire::Membership(json) => Payload::Membership(
            codec::from_json::<stored::Membership>(&json)
                .map_err(bad)?
                .0,
        ),
    };
    Ok(RaftEntry { log_id, payload })
}

/// Drops openraft's conflict hint. Without one, the leader finds the matching entry by binary search.
pub(super) fn append_response_out(
    result: &AppendResult<TypeConfig>,
    range: AppendRange,
) -> v1::AppendResponse {
    use v1::append_response::Outcome;
    let mut wire = v1::AppendResponse {
        accepts_stream: true,
        ..v1::AppendResponse::default()
    };
    let outcome = match result {
        Ok(matched) if *matched == range.last => Outcome::Success,
        Ok(matched) => {
            wire.matched = matched.map(log_id_out);
            Outcome::Partial
        }
        Err(AppendError::Conflict { .. }) => Outcome::Conflict,
        Err(AppendError::HigherVote(vote)) => {
            wire.higher_vote = Some(vote_out(*vote));
            Outcome::HigherVote
        }
    };
    wire.set_outcome(outcome);
    wire
}

pub(super) fn append_response_in(
    response: v1::AppendResponse,
    range: AppendRange,
) -> Result<AppendResult<TypeConfig>, WireError> {
    use v1::append_response::Outcome;
    match response.outcome() {
        Outcome::Success => Ok(Ok(range.last)),
        Outcome::Partial => {
            let matched = response.matched.map(log_id_in);
            let was_sent = (range.prev..=range.last).contains(&matched);
            was_sent.then_some(Ok(matched)).ok_or(WireError::OutOfRange)
        }
        Outcome::Conflict => {
            let log_id = range.prev.ok_or(WireError::OutOfRange)?;
            Ok(Err(AppendError::Conflict { log_id, hint: None }))
        }
        Outcome::HigherVote => Ok(Err(AppendError::HigherVote(vote_in(response.higher_vote)?))),
        Outcome::Unspecified => Err(WireError::Unknown {
            field: "outcome",
            found: response.outcome,
        }),
    }
}

pub(super) fn vote_request_out(request: &VoteRequest<TypeConfig>) -> v1::VoteRequest {
    v1::VoteRequest {
        vote: Some(vote_out(request.vote)),
        last_log: request.last_log_id.map(log_id_out),
        leader_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Decodes a vote request for a server whose own vote is `current`.
///
/// A leadership transfer overrides only the lease of the leader that authorized it. The message does not
/// name that leader, but the candidate campaigns for the next term, and a term has one leader.
pub(super) fn vote_request_in(
    request: v1::VoteRequest,
    current: Vote,
) -> Result<VoteRequest<TypeConfig>, WireError> {
    let vote = vote_in(request.vote)?;
    let mut asked = VoteRequest::new(vote, request.last_log.map(log_id_in));
    let is_next_term = current.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
    asked.leadership_transfer_from = (request.leader_transfer && is_next_term).then_some(current);
    Ok(asked)
}

pub(super) fn vote_response_out(response: VoteResponse<TypeConfig>) -> v1::VoteResponse {
    v1::VoteResponse {
        vote: Some(vote_out(response.vote)),
        granted: response.vote_granted,
        last_log: response.last_log_id.map(log_id_out),
    }
}

pub(super) fn vote_response_in(
    response: v1::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, WireError> {
    let vote = vote_in(response.vote)?;
    Ok(VoteResponse::new(
        vote,
        response.last_log.map(log_id_in),
        response.granted,
    ))
}

pub(super) fn transfer_out(
    request: &TransferLeaderRequest<TypeConfig>,
) -> v1::TransferLeaderRequest {
    v1::TransferLeaderRequest {
        from: Some(vote_out(*request.from_leader())),
        to: *request.to_node_id(),
        last_log: request.last_log_id().copied().map(log_id_out),
    }
}

pub(super) fn transfer_in(
    request: v1::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, WireError> {
    let last_log = request.last_log.map(log_id_in);
    Ok(TransferLeaderRequest::new(
        vote_in(request.from)?,
        request.to,
        last_log,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_with_nonconsecutive_entries_is_rejected() {
        let entry = |index| v1::RaftEntry {
            log_id: Some(v1::LogId {
                term: 1,
                node_id: 0,
                index,
            }),
            payload: Some(v1::raft_entry::Payload::Blank(true)),
        };
        let request = |indexes: &[u64]| v1::AppendRequest {
            vote: Some(v1::RaftVote {
                term: 1,
                node_id: 1,
                committed: true,
            }),
            prev: Some(v1::LogId {
                term: 1,
                node_id: 0,
                index: 4,
            }),
            entries: indexes.iter().copied().map(entry).collect(),
            leader_commit: None,
        };
        assert_eq!(append_in(request(&[5, 6])).unwrap().entries.len(), 2);
        let error = append_in(request(&[5, 7])).unwrap_err().to_string();
        assert_eq!(error, "entries are not consecutive: 7 follows 5");
        append_in(request(&[6])).unwrap_err();
    }

    #[test]
    fn append_response_without_an_outcome_is_rejected() {
        append_response_in(v1::AppendResponse::default(), range(Some(4), 6)).unwrap_err();
    }

    fn range(prev: Option<u64>, last: u64) -> AppendRange {
        AppendRange {
            prev: prev.map(|index| log_id(1, index)),
            last: Some(log_id(1, last)),
        }
    }

    /// Servers of every release send and expect these outcomes.
    #[test]
    fn append_results_keep_their_released_encoding() {
        use v1::append_response::Outcome;
        let conflict = AppendError::Conflict {
            log_id: log_id(1, 4),
            hint: None,
        };
        let higher = AppendError::HigherVote(Vote::new(2, 3));
        for (result, outcome) in [
            (Ok(Some(log_id(1, 6))), Outcome::Success),
            (Ok(Some(log_id(1, 5))), Outcome::Partial),
            (Err(conflict), Outcome::Conflict),
            (Err(higher), Outcome::HigherVote),
        ] {
            let sent = range(Some(4), 6);
            let response = append_response_out(&result, sent);
            assert_eq!(response.outcome(), outcome);
            assert_eq!(append_response_in(response, sent).unwrap(), result);
        }
    }

    #[test]
    fn append_response_outside_the_request_is_rejected() {
        let conflict = AppendError::Conflict {
            log_id: log_id(1, 4),
            hint: None,
        };
        for result in [Ok(Some(log_id(1, 7))), Err(conflict)] {
            let response = append_response_out(&result, range(Some(4), 8));
            let error = append_response_in(response, range(None, 6)).unwrap_err();
            assert!(matches!(error, WireError::OutOfRange), "{error}");
        }
    }

    #[test]
    fn a_leadership_transfer_overrides_only_the_lease_of_the_previous_term() {
        let authorized = |term, leader_transfer| {
            let request = v1::VoteRequest {
                vote: Some(vote_out(Vote::new(term, 2))),
                last_log: None,
                leader_transfer,
            };
            let request = vote_request_in(request, Vote::new_committed(5, 1)).unwrap();
            request.leadership_transfer_from
        };
        assert_eq!(authorized(6, true), Some(Vote::new_committed(5, 1)));
        assert_eq!(authorized(6, false), None);
        assert_eq!(authorized(5, true), None);
        assert_eq!(authorized(7, true), None);
    }
}
