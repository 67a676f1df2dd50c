//! Reads and writes a scratch node's rows for a check.

use annulus_mover::{
    Member, TaskError,
    check::{Probe, Refusal, Replies, Reply, Request},
};
use bytes::Bytes;

use super::{Remote, ShardMover, peer};
use crate::wire::{self, State};

/// Keys and values are decimal text.
impl Probe for ShardMover {
    async fn send(&self, member: &Member, requests: &[Request]) -> Result<Replies, TaskError> {
        let request = wire::ProbeRequest {
            requests: requests.iter().map(message).collect(),
        };
        let remote = Remote::new(&self.channels, &peer(member))?;
        let response = remote.answer(remote.client()?.probe(request).await)?;
        Ok(Replies {
            replies: response.replies.into_iter().map(reply).collect(),
            rows: usize::try_from(response.rows).unwrap_or(usize::MAX),
        })
    }
}

fn message(request: &Request) -> wire::probe_request::Request {
    let (key, value, is_write) = match request {
        Request::Get { key, .. } => (key, None, false),
        Request::Put { key, value, .. } => (key, value.clone(), true),
    };
    let row = wire::Row {
        key: key.to_string().into(),
        value: value.map(Bytes::from),
    };
    wire::probe_request::Request {
        row: Some(row),
        is_write,
    }
}

fn reply(reply: wire::probe_response::Reply) -> Reply {
    Reply {
        refused: match reply.state() {
            State::Serving => None,
            State::Staged | State::Fenced => Some(Refusal::Sealed),
            State::Absent | State::Retained => Some(Refusal::Moved),
        },
        value: reply
            .value
            .map(|value| String::from_utf8_lossy(&value).into_owned()),
    }
}
