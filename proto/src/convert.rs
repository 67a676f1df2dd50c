//! Converts between messages and domain types. Incoming messages are validated by `TryFrom` or a
//! function; outgoing ones use `From`.
//!
//! An enum's zero (unspecified) value is rejected. Optional fields become `Option`s.

use std::time::Duration;

use annulus_ring::{
    Availability, Checksum, ClusterId, Endpoint, Epoch, Generation, Incarnation, Member,
    MemberState, NameError, NodeId, Position, RingName, SessionId, Slot, Weight, Zone,
};
use bytes::Bytes;

use crate::v1;

/// The maximum length of a watcher's self-reported name, in bytes.
pub const MAX_WATCHER_BYTES: usize = 128;
/// The maximum number of distinct epochs for which a relay reports watcher counts.
pub const MAX_READER_EPOCHS: usize = 64;

/// Why a message cannot be converted to a domain type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// A required field is absent.
    #[error("field {field} is missing")]
    Missing {
        /// The field's name.
        field: &'static str,
    },
    /// A fixed-length field has the wrong length.
    #[error("field {field} has {found} bytes, expected {expected}")]
    Length {
        /// The field's name.
        field: &'static str,
        /// The actual length in bytes.
        found: usize,
        /// The required length in bytes.
        expected: usize,
    },
    /// A name is invalid.
    #[error("field {field}: {source}")]
    Name {
        /// The field's name.
        field: &'static str,
        /// The rule that the name violates.
        source: NameError,
    },
    /// A number is out of range, or an enum value is unspecified or unknown.
    #[error("field {field} is {found}, expected {expected}")]
    Value {
        /// The field's name.
        field: &'static str,
        /// The rejected value.
        found: u64,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// A list of numbers is not strictly increasing.
    #[error("field {field}: {found} is out of order or duplicated")]
    Order {
        /// The field's name.
        field: &'static str,
        /// The first number that is out of order or duplicated.
        found: u32,
    },
}

fn name<T>(field: &'static str, value: Result<T, NameError>) -> Result<T, ConvertError> {
    value.map_err(|source| ConvertError::Name { field, source })
}

/// Validates a ring name.
///
/// # Errors
/// [`ConvertError::Name`].
pub fn ring_name(field: &'static str, value: &str) -> Result<RingName, ConvertError> {
    name(field, RingName::new(value))
}

/// Validates a node ID.
///
/// # Errors
/// [`ConvertError::Name`].
pub fn node_id(field: &'static str, value: &str) -> Result<NodeId, ConvertError> {
    name(field, NodeId::new(value))
}

/// Validates a zone name.
///
/// # Errors
/// [`ConvertError::Name`].
pub fn zone(field: &'static str, value: &str) -> Result<Zone, ConvertError> {
    name(field, Zone::new(value))
}

/// Validates an endpoint.
///
/// # Errors
/// [`ConvertError::Name`].
pub fn endpoint(field: &'static str, value: &str) -> Result<Endpoint, ConvertError> {
    name(field, Endpoint::new(value))
}

/// Validates a weight.
///
/// # Errors
/// [`ConvertError::Value`] above [`annulus_ring::node::MAX_WEIGHT`].
pub fn weight(field: &'static str, value: u32) -> Result<Weight, ConvertError> {
    let expected = "0 to 1000000";
    Weight::new(value).ok_or(ConvertError::Value {
        field,
        found: value.into(),
        expected,
    })
}

/// Unwraps a required field.
///
/// # Errors
/// [`ConvertError::Missing`].
pub fn required<T>(field: &'static str, value: Option<T>) -> Result<T, ConvertError> {
    value.ok_or(ConvertError::Missing { field })
}

/// Parses a `grpc-timeout` header: up to eight digits and a unit.
#[must_use]
pub fn grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let value: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    Some(match unit {
        "H" => Duration::from_secs(value * 3600),
        "M" => Duration::from_secs(value * 60),
        "S" => Duration::from_secs(value),
        "m" => Duration::from_millis(value),
        "u" => Duration::from_micros(value),
        "n" => Duration::from_nanos(value),
        _ => return None,
    })
}

fn array<const N: usize>(field: &'static str, bytes: &[u8]) -> Result<[u8; N], ConvertError> {
    let wrong = ConvertError::Length {
        field,
        found: bytes.len(),
        expected: N,
    };
    bytes.try_into().map_err(|_| wrong)
}

/// Decodes a 128-bit ID (cluster, data directory, boot or request) from 16 big-endian bytes.
///
/// # Errors
/// [`ConvertError::Length`].
pub fn id128(field: &'static str, bytes: &[u8]) -> Result<u128, ConvertError> {
    array(field, bytes).map(u128::from_be_bytes)
}

/// Encodes a 128-bit ID as 16 big-endian bytes.
#[must_use]
pub fn id128_bytes(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// Decodes a cluster ID from 16 bytes.
///
/// # Errors
/// [`ConvertError::Length`].
pub fn cluster_id(field: &'static str, bytes: &[u8]) -> Result<ClusterId, ConvertError> {
    id128(field, bytes).map(ClusterId)
}

/// Decodes a checksum from 32 bytes.
///
/// # Errors
/// [`ConvertError::Length`].
pub fn checksum(field: &'static str, bytes: &[u8]) -> Result<Checksum, ConvertError> {
    digest(field, bytes).map(Checksum)
}

/// Decodes a digest from 32 bytes.
///
/// # Errors
/// [`ConvertError::Length`].
pub fn digest(field: &'static str, bytes: &[u8]) -> Result<[u8; 32], ConvertError> {
    array(field, bytes)
}

/// Encodes a checksum as bytes.
#[must_use]
pub fn checksum_bytes(checksum: Checksum) -> Bytes {
    Bytes::copy_from_slice(&checksum.0)
}

/// Validates that slots are strictly increasing. Does not check that they exist in a slot table.
///
/// # Errors
/// [`ConvertError::Order`] at the first slot that is out of order or duplicated.
pub fn sorted_slots(field: &'static str, slots: &[u32]) -> Result<Vec<Slot>, ConvertError> {
    if let Some(pair) = slots.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Err(ConvertError::Order {
            field,
            found: pair[1],
        });
    }
    Ok(slots.iter().copied().map(Slot).collect())
}

/// Decodes a session ID and its sorted slots.
///
/// # Errors
/// [`ConvertError::Order`].
pub fn slot_set(set: &v1::SlotSet) -> Result<(SessionId, Vec<Slot>), ConvertError> {
    Ok((SessionId(set.session), sorted_slots("slots", &set.slots)?))
}

/// Encodes a session ID and its slots.
#[must_use]
pub fn slot_set_message(session: SessionId, slots: &[Slot]) -> v1::SlotSet {
    v1::SlotSet {
        session: session.0,
        slots: slots.iter().map(|slot| slot.0).collect(),
    }
}

impl From<Position> for v1::Position {
    fn from(position: Position) -> Self {
        Self {
            reign: position.reign.0,
            seq: position.seq,
        }
    }
}

impl From<v1::Position> for Position {
    fn from(position: v1::Position) -> Self {
        Self::new(Epoch(position.reign), position.seq)
    }
}

impl From<(Slot, Position)> for v1::SlotPosition {
    fn from((slot, position): (Slot, Position)) -> Self {
        Self {
            slot: slot.0,
            position: Some(position.into()),
        }
    }
}

impl TryFrom<v1::SlotPosition> for (Slot, Position) {
    type Error = ConvertError;
    fn try_from(message: v1::SlotPosition) -> Result<Self, ConvertError> {
        Ok((
            Slot(message.slot),
            required("position", message.position)?.into(),
        ))
    }
}

/// Identifies one snapshot in a ring's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochRef {
    /// Rises when the ring is recovered, or deleted and created again.
    pub generation: Generation,
    /// The snapshot's epoch.
    pub epoch: Epoch,
    /// The snapshot's checksum.
    pub checksum: Checksum,
}

impl From<EpochRef> for v1::EpochRef {
    fn from(place: EpochRef) -> Self {
        Self {
            generation: place.generation.0,
            epoch: place.epoch.0,
            checksum: checksum_bytes(place.checksum),
        }
    }
}

impl TryFrom<v1::EpochRef> for EpochRef {
    type Error = ConvertError;
    fn try_from(message: v1::EpochRef) -> Result<Self, ConvertError> {
        Ok(Self {
            generation: Generation(message.generation),
            epoch: Epoch(message.epoch),
            checksum: checksum("checksum", &message.checksum)?,
        })
    }
}

impl From<MemberState> for v1::MemberState {
    fn from(state: MemberState) -> Self {
        match state {
            MemberState::Joining => Self::Joining,
            MemberState::Copying => Self::Copying,
            MemberState::CatchingUp => Self::CatchingUp,
            MemberState::Active => Self::Active,
            MemberState::Draining => Self::Draining,
            MemberState::Removed => Self::Removed,
        }
    }
}

/// Converts a member's state. Returns `None` if this build does not know it.
///
/// # Errors
/// [`ConvertError::Value`] when it is unspecified.
pub fn member_state(field: &'static str, found: i32) -> Result<Option<MemberState>, ConvertError> {
    Ok(match v1::MemberState::try_from(found) {
        Ok(v1::MemberState::Unspecified) => {
            return Err(ConvertError::Value {
                field,
                found: 0,
                expected: "a state",
            });
        }
        Ok(v1::MemberState::Joining) => Some(MemberState::Joining),
        Ok(v1::MemberState::Copying) => Some(MemberState::Copying),
        Ok(v1::MemberState::CatchingUp) => Some(MemberState::CatchingUp),
        Ok(v1::MemberState::Active) => Some(MemberState::Active),
        Ok(v1::MemberState::Draining) => Some(MemberState::Draining),
        Ok(v1::MemberState::Removed) => Some(MemberState::Removed),
        Err(_) => None,
    })
}

impl From<Availability> for v1::Availability {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Up => Self::Up,
            Availability::Down => Self::Down,
        }
    }
}

/// Converts a member's availability. An unknown value counts as down, which is safe: clients then only
/// try the member last.
///
/// # Errors
/// [`ConvertError::Value`] when it is unspecified.
pub fn availability(field: &'static str, found: i32) -> Result<Availability, ConvertError> {
    match v1::Availability::try_from(found) {
        Ok(v1::Availability::Unspecified) => Err(ConvertError::Value {
            field,
            found: 0,
            expected: "an availability",
        }),
        Ok(v1::Availability::Up) => Ok(Availability::Up),
        Ok(v1::Availability::Down) | Err(_) => Ok(Availability::Down),
    }
}

impl From<&Member> for v1::MemberSection {
    fn from(member: &Member) -> Self {
        Self {
            node_id: member.node_id.to_string(),
            incarnation: member.incarnation.0,
            handle: member.handle.0.into(),
            zone: member.zone.to_string(),
            weight: member.weight.get(),
            endpoint: member.endpoint.to_string(),
            state: v1::MemberState::from(member.state).into(),
            availability: v1::Availability::from(member.availability).into(),
            tokens: Vec::new(),
            bucket: None,
            service: String::new(),
            received_generation: 0,
            received_counter: 0,
        }
    }
}

/// A validated handshake: an agent's first message on its control stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The ring that the node serves.
    pub ring: RingName,
    /// The node's ID.
    pub node_id: NodeId,
    /// The data-directory ID, chosen at random when the directory is created.
    pub birth: u128,
    /// The node's incarnation; 0 = not assigned yet.
    pub incarnation: Incarnation,
    /// A random ID, new at each start of the process.
    pub boot: u128,
    /// The node's advertised address.
    pub endpoint: Endpoint,
    /// The node's zone.
    pub zone: Zone,
    /// The node's weight.
    pub weight: Weight,
    /// The directory holds no record of this ring.
    pub empty: bool,
    /// The epoch that the node has durably adopted; 0 = none.
    pub adopted_epoch: Epoch,
    /// The agent accepts views as deltas.
    pub takes_deltas: bool,
}

impl From<Hello> for v1::Hello {
    fn from(hello: Hello) -> Self {
        Self {
            ring: hello.ring.into(),
            node_id: hello.node_id.into(),
            birth: id128_bytes(hello.birth),
            incarnation: hello.incarnation.0,
            boot: id128_bytes(hello.boot),
            endpoint: hello.endpoint.into(),
            zone: hello.zone.into(),
            weight: hello.weight.get(),
            empty: hello.empty,
            adopted_epoch: hello.adopted_epoch.0,
            takes_deltas: hello.takes_deltas,
            build: Some(v1::Build::current()),
            ..Default::default()
        }
    }
}

impl TryFrom<v1::Hello> for Hello {
    type Error = ConvertError;
    fn try_from(message: v1::Hello) -> Result<Self, ConvertError> {
        Ok(Self {
            ring: ring_name("ring", &message.ring)?,
            node_id: node_id("node_id", &message.node_id)?,
            birth: id128("birth", &message.birth)?,
            incarnation: Incarnation(message.incarnation),
            boot: id128("boot", &message.boot)?,
            endpoint: endpoint("endpoint", &message.endpoint)?,
            zone: zone("zone", &message.zone)?,
            weight: weight("weight", message.weight)?,
            empty: message.empty,
            adopted_epoch: Epoch(message.adopted_epoch),
            takes_deltas: message.takes_deltas,
        })
    }
}

/// The validated identity and epoch of a node that calls a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStamp {
    /// The caller's ring.
    pub ring: RingName,
    /// The caller's generation.
    pub generation: Generation,
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The ownership term that the caller expects the owner to be in.
    pub reign: Epoch,
    /// The caller's node ID.
    pub node_id: NodeId,
    /// The caller's incarnation.
    pub incarnation: Incarnation,
}

impl From<PeerStamp> for v1::PeerStamp {
    fn from(stamp: PeerStamp) -> Self {
        Self {
            ring: stamp.ring.into(),
            generation: stamp.generation.0,
            epoch: stamp.epoch.0,
            reign: stamp.reign.0,
            node_id: stamp.node_id.into(),
            incarnation: stamp.incarnation.0,
            cluster_id: None,
        }
    }
}

impl TryFrom<v1::PeerStamp> for PeerStamp {
    type Error = ConvertError;
    fn try_from(message: v1::PeerStamp) -> Result<Self, ConvertError> {
        Ok(Self {
            ring: ring_name("stamp.ring", &message.ring)?,
            generation: Generation(message.generation),
            epoch: Epoch(message.epoch),
            reign: Epoch(message.reign),
            node_id: node_id("stamp.node_id", &message.node_id)?,
            incarnation: Incarnation(message.incarnation),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            ring: RingName::new("r").unwrap(),
            node_id: NodeId::new("a").unwrap(),
            birth: u128::MAX - 1,
            incarnation: Incarnation(0),
            boot: 7,
            endpoint: Endpoint::new("h:1").unwrap(),
            zone: Zone::new("z1").unwrap(),
            weight: Weight::new(3).unwrap(),
            empty: true,
            adopted_epoch: Epoch(9),
            takes_deltas: true,
        }
    }

    #[test]
    fn a_handshake_round_trips_through_protobuf() {
        assert_eq!(Hello::try_from(v1::Hello::from(hello())), Ok(hello()));
    }

    #[test]
    fn an_invalid_handshake_error_names_the_field() {
        let bent = |bend: fn(&mut v1::Hello)| {
            let mut message = v1::Hello::from(hello());
            bend(&mut message);
            Hello::try_from(message).unwrap_err().to_string()
        };
        assert_eq!(
            bent(|m| m.birth = Bytes::new()),
            "field birth has 0 bytes, expected 16"
        );
        assert_eq!(bent(|m| m.zone.clear()), "field zone: zone is empty");
        assert_eq!(
            bent(|m| m.weight = 1_000_001),
            "field weight is 1000001, expected 0 to 1000000"
        );
    }

    #[test]
    fn a_slot_set_must_be_sorted_and_unique() {
        let set = |slots: &[u32]| {
            slot_set(&v1::SlotSet {
                session: 4,
                slots: slots.to_vec(),
            })
        };
        assert_eq!(set(&[1, 5]), Ok((SessionId(4), vec![Slot(1), Slot(5)])));
        assert_eq!(
            set(&[5, 5]),
            Err(ConvertError::Order {
                field: "slots",
                found: 5
            })
        );
        assert_eq!(
            set(&[5, 1]),
            Err(ConvertError::Order {
                field: "slots",
                found: 1
            })
        );
    }

    #[test]
    fn unspecified_enum_values_are_rejected_and_unknown_ones_tolerated() {
        assert!(member_state("state", 0).is_err());
        assert_eq!(member_state("state", 99), Ok(None));
        assert!(availability("availability", 0).is_err());
        assert_eq!(availability("availability", 99), Ok(Availability::Down));
    }

    #[test]
    fn grpc_timeout_headers_are_parsed() {
        assert_eq!(grpc_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(grpc_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(
            grpc_timeout("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3_600))
        );
        for bad in ["", "S", "3", "3x", "999999999S", "-1S"] {
            assert_eq!(grpc_timeout(bad), None, "{bad}");
        }
    }
}
