//! Reads the members' service addresses from a snapshot.

use annulus_ring::Services;
use bytes::Bytes;
use prost::Message;

use super::{
    DecodeError,
    decode::{field, section},
};
use crate::{convert, v1};

/// Part of [`v1::MemberSection`]. Decoding allocates nothing for a member without a service.
#[derive(Message)]
struct MemberService {
    #[prost(bytes = "bytes", tag = "1")]
    node_id: Bytes,
    #[prost(string, tag = "11")]
    service: String,
}

/// The service addresses of a snapshot that was already verified. O(members).
///
/// # Errors
/// A malformed section or address.
pub fn services(message: &v1::SnapshotBytes) -> Result<Services, DecodeError> {
    let header: v1::SnapshotHeader = section(message, 0)?;
    let mut services = Vec::new();
    for at in 1..=header.member_count as usize {
        let member: MemberService = section(message, at)?;
        if !member.service.is_empty() {
            let node = convert::node_id("node_id", &String::from_utf8_lossy(&member.node_id));
            let service = convert::endpoint("service", &member.service);
            services.push((field(at, node)?, field(at, service)?));
        }
    }
    Ok(Services::from_iter(services))
}
