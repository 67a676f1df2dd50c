//! The gRPC conventions that every daemon follows: error details, deadlines and reflection.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use annulus_ring::ClusterId;
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status, metadata::MetadataMap};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::v1;

#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
pub use server::{DESCRIPTORS, add_reflection, standard};

/// Servers of 0.6.0 send a tonic client `google.rpc.Status` details only if its request has this header.
pub const STANDARD_ERRORS: &str = "annulus-standard-errors";

/// Request metadata with the reason for a change, in UTF-8. The audit trail records it.
pub const REASON_METADATA: &str = "annulus-reason-bin";
/// Request metadata with the ID of the cluster that an admin call is meant for, as 32 hexadecimal digits.
pub const CLUSTER_ID_METADATA: &str = "annulus-cluster-id";
/// The reason with which a server refuses a call that is meant for another cluster.
pub const WRONG_CLUSTER: &str = "WrongCluster";
/// The `domain` of every `google.rpc.ErrorInfo`.
pub(crate) const ERROR_DOMAIN: &str = "annulus";

/// The longest error message, in bytes. It is sent twice, percent-encoded and in Base64, and gRPC's C and
/// Java libraries allow only 8 KiB of headers.
const MAX_MESSAGE: usize = 1_536;

/// An error with a `google.rpc.ErrorInfo`. A message over 1,536 bytes is shortened.
#[must_use]
pub fn error(code: Code, reason: &str, message: &str, metadata: HashMap<String, String>) -> Status {
    let details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, metadata);
    Status::with_error_details(code, shorten(message), details)
}

/// An error's reason name and message.
#[must_use]
pub fn cause(status: &Status) -> Option<v1::Refused> {
    let info = status.get_details_error_info()?;
    (info.domain == ERROR_DOMAIN).then(|| v1::Refused {
        name: info.reason,
        message: status.message().to_owned(),
    })
}

/// The `metadata` of an error's `ErrorInfo`. Empty if it has none.
#[must_use]
pub fn error_metadata(status: &Status) -> BTreeMap<String, String> {
    let info = status.get_details_error_info();
    let own = info.filter(|info| info.domain == ERROR_DOMAIN);
    own.into_iter().flat_map(|info| info.metadata).collect()
}

/// The `slots` metadata of an error: the list, or its digest if `message` is too long to send.
#[must_use]
pub fn slots_metadata(message: &str, list: String) -> String {
    if message.len() <= MAX_MESSAGE {
        list
    } else {
        slots_digest(&list)
    }
}

/// Sets [`CLUSTER_ID_METADATA`], so that a server of another cluster refuses the call.
pub fn require_cluster(metadata: &mut MetadataMap, cluster: ClusterId) {
    let value = cluster
        .to_string()
        .parse()
        .expect("digits are valid metadata");
    metadata.insert(CLUSTER_ID_METADATA, value);
}

/// Parses a cluster ID from exactly 32 hexadecimal digits.
#[must_use]
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    let mut bytes = [0; 16];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    Some(ClusterId(u128::from_be_bytes(bytes)))
}

/// How much of a caller's timeout a server may use. The rest is for the response to arrive.
#[must_use]
pub fn working_time(timeout: Duration) -> Duration {
    timeout - (timeout / 4).min(Duration::from_millis(200))
}

/// A short hash that stands for a slot list such as `3,5-7`. Empty for an empty list.
#[must_use]
pub fn slots_digest(list: &str) -> String {
    if list.is_empty() {
        return String::new();
    }
    format!("sha256:{}", hex::encode(&Sha256::digest(list)[..6]))
}

/// Splits off the `(slots LIST)` that ends a rejection.
fn split_slots(message: &str) -> Option<(&str, &str)> {
    message.strip_suffix(')')?.rsplit_once("(slots ")
}

/// Replaces the slot list of a long message by its digest. Any other long message loses its
/// middle, because the next step is at the end.
fn shorten(message: &str) -> String {
    const GAP: &str = " [...] ";
    const KEPT: usize = (MAX_MESSAGE - GAP.len()) / 2;
    if message.len() <= MAX_MESSAGE {
        return message.to_owned();
    }
    if let Some((text, list)) = split_slots(message)
        && list.starts_with(|first: char| first.is_ascii_digit())
    {
        return shorten(&format!("{text}(slots {})", slots_digest(list)));
    }
    let head = (0..=KEPT).rev().find_map(|end| message.get(..end));
    let tail = (message.len() - KEPT..message.len()).find_map(|start| message.get(start..));
    [head.unwrap_or_default(), tail.unwrap_or_default()].join(GAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_still_gets_working_time_when_the_callers_timeout_is_short() {
        for (timeout, work) in [(0, 0), (20, 15), (200, 150), (5_000, 4_800)] {
            assert_eq!(
                working_time(Duration::from_millis(timeout)).as_millis(),
                work
            );
        }
    }

    #[test]
    fn a_long_slot_list_in_an_error_message_is_replaced_by_its_digest() {
        assert_eq!(shorten("lost (slots 3,5-7)"), "lost (slots 3,5-7)");
        let list = ["1234"; 5_000].join(",");
        let expected = format!("lost (slots {})", slots_digest(&list));
        assert_eq!(shorten(&format!("lost (slots {list})")), expected);
    }
}
