//! Reads a snapshot's strategy, tokens and buckets on demand. Routing never decodes them.

use annulus_ring::{Epoch, Generation, Placement, Strategy, Token};
use bytes::Bytes;
use prost::Message;

use super::{
    DecodeError,
    decode::{field, section, shape},
};
use crate::{convert, v1};

/// Part of [`v1::MemberSection`].
#[derive(Message)]
struct MemberReceived {
    #[prost(bytes = "bytes", tag = "1")]
    node_id: Bytes,
    #[prost(uint64, tag = "12")]
    generation: u64,
    #[prost(uint64, tag = "13")]
    counter: u64,
}

/// The strategy, tokens, buckets and services of a verified snapshot. O(members + tokens).
///
/// # Errors
/// [`DecodeError::UnknownStrategy`] if a newer version wrote the snapshot, or a malformed section.
/// The snapshot still routes in both cases.
pub fn placement(message: &v1::SnapshotBytes) -> Result<Placement, DecodeError> {
    let header: v1::SnapshotHeader = section(message, 0)?;
    let mut placement = Placement::default();
    placement.services = super::services(message)?;
    placement.finished_slots = header
        .transition
        .map_or(0, |transition| transition.finished_slots as usize);
    for at in 1..=header.member_count as usize {
        let member: MemberReceived = section(message, at)?;
        if member.counter != 0 {
            let node = convert::node_id("node_id", &String::from_utf8_lossy(&member.node_id));
            let token = (Generation(member.generation), member.counter);
            placement.received.insert(field(at, node)?, token);
        }
    }
    if header.strategy.is_empty() {
        return Ok(placement);
    }
    placement.strategy = match header.strategy.parse() {
        Ok(Strategy::Tokens { .. }) => Strategy::Tokens {
            count: header.token_count,
        },
        Ok(strategy) => strategy,
        Err(_) => {
            return Err(DecodeError::UnknownStrategy {
                epoch: Epoch(header.epoch),
                found: header.strategy,
            });
        }
    };
    for at in 1..=header.member_count as usize {
        let member: v1::MemberSection = section(message, at)?;
        let node = field(at, convert::node_id("node_id", &member.node_id))?;
        if !member.tokens.is_sorted() {
            return Err(shape(at, "tokens are out of order"));
        }
        if let Some(bucket) = member.bucket {
            placement.buckets.insert(node.clone(), bucket);
        }
        if !member.tokens.is_empty() {
            let tokens = member.tokens.into_iter().map(Token).collect();
            placement.tokens.insert(node, tokens);
        }
    }
    Ok(placement)
}
