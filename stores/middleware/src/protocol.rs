//! The messages between a sidecar and a service on an exclusive ring. `docs/services/hooks.md` specifies
//! their meaning. They serialize to the JSON of the HTTP hooks.

use std::sync::Once;

use annulus_ring::{Endpoint, Epoch, Generation, Layout, NodeId, RingName, Slot};
use serde::{Deserialize, Deserializer, Serialize};
use tracing::warn;

/// The longest cursor that `release` may return, in bytes.
pub const MAX_CURSOR_BYTES: usize = 1_024;
/// The most slots that a [`Load`] should name.
pub const MAX_LOAD_SLOTS: usize = 256;

/// One call from the sidecar. It serializes to the request's body.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum Call {
    /// Start a new session, and stop serving the slots that are not listed.
    Attach(Slots),
    /// Copy the slots from their owner, which still serves them.
    Prepare(Slots),
    /// Stop serving the slots, and wait for their requests.
    Release(Slots),
    /// Copy the final state of slots that their owner has released.
    CatchUp(Slots),
    /// Serve the slots.
    Gained(Slots),
    /// Stop serving the slots, and delete their state.
    Lost(Slots),
    /// Extend the lease, and ask for the next one.
    Lease(Lease),
    /// Forward requests by this table.
    Routes(Routes),
}

impl Call {
    /// The last segment of the hook's path.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Attach(_) => "attach",
            Self::Prepare(_) => "prepare",
            Self::Release(_) => "release",
            Self::CatchUp(_) => "catch_up",
            Self::Gained(_) => "gained",
            Self::Lost(_) => "lost",
            Self::Lease(_) => "lease",
            Self::Routes(_) => "routes",
        }
    }

    /// Decodes a request's body. Returns `None` if no hook has this name.
    #[must_use]
    pub fn decode(name: &str, body: &[u8]) -> Option<serde_json::Result<Self>> {
        let slots = |call: fn(Slots) -> Self| serde_json::from_slice(body).map(call);
        Some(match name {
            "attach" => slots(Self::Attach),
            "prepare" => slots(Self::Prepare),
            "release" => slots(Self::Release),
            "catch_up" => slots(Self::CatchUp),
            "gained" => slots(Self::Gained),
            "lost" => slots(Self::Lost),
            "lease" => serde_json::from_slice(body).map(Self::Lease),
            "routes" => serde_json::from_slice(body).map(Self::Routes),
            _ => return None,
        })
    }
}

/// The arguments of a hook on slots.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Slots {
    /// The session that the last `attach` returned.
    #[serde(default)]
    pub session: String,
    /// The ring's name.
    pub ring: RingName,
    /// This node's name.
    pub node: NodeId,
    /// The ring's generation.
    #[serde(with = "decimal")]
    pub generation: u64,
    /// The epoch that caused the call.
    #[serde(with = "decimal")]
    pub epoch: u64,
    /// The name of the hash function.
    pub hash: String,
    /// The hash's seed.
    #[serde(with = "decimal")]
    pub seed: u64,
    /// Whether only a key's `{tag}` is hashed.
    pub hash_tags: bool,
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u8,
    /// The slots, in ascending order.
    pub slots: Vec<Slot>,
    /// The ownership term of each of `slots`.
    pub terms: Vec<Term>,
    /// For `gained`: those of `slots` whose last owner died, so that they start empty.
    #[serde(default)]
    pub reassigned: Vec<Slot>,
    /// For `prepare` and `catch_up`: the slots' owner.
    #[serde(default)]
    pub source: Option<Source>,
    /// For `catch_up`: what the owner's `release` returned.
    #[serde(default)]
    pub cursor: Option<String>,
    /// For `release`: how long the service may wait for requests before it responds with [`Reply::busy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// For `release`: how long ago the sidecar was told to stop, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopping_ms: Option<u64>,
}

impl Slots {
    /// The arguments for `node` at one version of `ring`, with no session and no slots.
    #[must_use]
    pub fn new(
        ring: RingName,
        node: NodeId,
        version: (Generation, Epoch),
        layout: &Layout,
    ) -> Self {
        let (Generation(generation), Epoch(epoch)) = version;
        Self {
            session: String::new(),
            ring,
            node,
            generation,
            epoch,
            hash: layout.hash.as_str().to_owned(),
            seed: layout.seed,
            hash_tags: layout.hash_tags(),
            slot_bits: layout.slots.bits(),
            slots: Vec::new(),
            terms: Vec::new(),
            reassigned: Vec::new(),
            source: None,
            cursor: None,
            wait_ms: None,
            stopping_ms: None,
        }
    }
}

/// The node to copy from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Source {
    /// The source node's name.
    pub node: NodeId,
    /// The address of the source node's service.
    pub service: Endpoint,
}

impl Source {
    /// Sets the fields of the same names.
    #[must_use]
    pub fn new(node: NodeId, service: Endpoint) -> Self {
        Self { node, service }
    }
}

/// An ownership term: the epoch in which a slot's owner took over, or its service restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term(#[serde(with = "decimal")] pub u64);

/// A grant of time in which the service may respond to requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lease {
    /// The instance that asked. Any other is granted nothing.
    pub instance: String,
    /// The [`Reply::now_ms`] with which it asked.
    pub asked_ms: u64,
    /// How long the lease lasts from `asked_ms`.
    pub lease_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub drain: Option<Drained>,
}

/// The answer to an instance that is stopping.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Drained {
    pub instance: String,
    /// Why the node was not drained.
    pub error: Option<String>,
}

/// The owner of every slot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Routes {
    /// The ring's generation.
    #[serde(with = "decimal")]
    pub generation: u64,
    /// The epoch of this table.
    #[serde(with = "decimal")]
    pub epoch: u64,
    /// For each slot, an index into `nodes`. Empty before the bootstrap.
    pub owners: Vec<u16>,
    /// The members.
    pub nodes: Vec<Source>,
    /// The members that are marked down, as indexes into `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<u16>,
}

impl Routes {
    /// The position of this table in the ring's history.
    #[must_use]
    pub fn version(&self) -> (Generation, Epoch) {
        (Generation(self.generation), Epoch(self.epoch))
    }

    /// A slot's owner and its service's address.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<(&NodeId, &Endpoint)> {
        let owner = self
            .nodes
            .get(usize::from(*self.owners.get(slot.index())?))?;
        Some((&owner.node, &owner.service))
    }

    pub(crate) fn down_services(&self) -> impl Iterator<Item = &Endpoint> {
        let nodes = self
            .down
            .iter()
            .filter_map(|at| self.nodes.get(usize::from(*at)));
        nodes.map(|node| &node.service)
    }

    /// Whether the member at this address is marked down. `None` if there is no such member.
    pub(crate) fn is_down(&self, service: &Endpoint) -> Option<bool> {
        let index = self
            .nodes
            .iter()
            .position(|node| node.service == *service)?;
        Some(self.down.iter().any(|down| usize::from(*down) == index))
    }
}

/// A service's response. Each hook sets only the fields that name it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Reply {
    /// `attach` and `lease`: the ID of the running process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// `attach` and `lease`: the current session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// `lease`: the service's monotonic clock, rounded down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
    /// `release`: an opaque value for the next owner's `catch_up`, of at most [`MAX_CURSOR_BYTES`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// `release` with a [`Slots::wait_ms`]: the slots that still have requests. The batch is then not released.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub busy: Vec<Slot>,
    /// With `busy`: the time after which the service closes the requests of a slot that is leaving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// `lease`: the load since the previous response. A malformed one is decoded as `None`.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "load_if_valid"
    )]
    pub load: Option<Load>,
    /// `lease`: why some of the service's slots do not work, for operators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// `lease`: the process asks for the node to be drained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub stopping: bool,
    /// `lease`: the service keeps no state in memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub stateless: bool,
    /// `lease`: the hooks require a secret.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub guarded: bool,
    /// `lease`: the service cannot copy from another host, because the secret would travel in plaintext.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub local_only: bool,
    /// `lease`: the service has accepted a WebSocket with a key, although it has no grace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub unchecked_websockets: bool,
}

/// The requests that have ended at a service, without those that it forwarded or refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Load {
    /// The costliest slots, in any order: at most [`MAX_LOAD_SLOTS`].
    pub slots: Vec<Slot>,
    /// The cost of each of `slots`. A request costs 1, unless the application sets its cost.
    pub costs: Vec<u64>,
    /// The cost of all other slots.
    #[serde(default)]
    pub rest: u64,
    /// The number of requests.
    pub requests: u64,
    /// The sum of their durations, without the time for which they were held. 0 if it is unknown.
    #[serde(default)]
    pub busy_ms: u64,
}

/// A service without a lease stops serving, so a mistake in its statistics must not fail the hook.
fn load_if_valid<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Load>, D::Error> {
    static WARNING: Once = Once::new();
    let value = serde_json::Value::deserialize(from)?;
    let error = match serde_json::from_value::<Option<Load>>(value) {
        Ok(Some(load)) if load.slots.len() != load.costs.len() => {
            format!("{} slots have {} costs", load.slots.len(), load.costs.len())
        }
        Ok(load) => return Ok(load),
        Err(error) => error.to_string(),
    };
    WARNING.call_once(|| warn!("ignoring a malformed load from the lease hook: {error}"));
    Ok(None)
}

/// Writes a number as a string, because JavaScript rounds numbers above 2^53.
mod decimal {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
