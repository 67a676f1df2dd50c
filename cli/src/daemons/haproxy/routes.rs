//! The map and servers that HAProxy should have at one epoch.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use annulus_client::Client;
use annulus_ring::{Availability, Endpoint, HashName, Lookup, MemberState, NodeId};
use futures::future::join_all;

use crate::{
    daemons::resolve,
    exit::{Failure, Result},
};

/// The settings that place a key. They are part of HAProxy's configuration, so only a reload changes them.
#[derive(Clone, Copy)]
pub(super) struct Hashing {
    pub seed: u64,
    pub hash_tags: bool,
}

/// HAProxy holds this text in a variable. A change of its format makes every running HAProxy need a reload.
impl fmt::Display for Hashing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "xxh3-64/seed={}/hash-tags={}", self.seed, self.hash_tags)
    }
}

/// What HAProxy should run.
pub(super) struct Table {
    pub hashing: Hashing,
    /// The lines of HAProxy's map file, one per slot.
    pub map: Arc<Vec<String>>,
    pub servers: BTreeMap<NodeId, SocketAddr>,
    /// Members whose address is unknown. HAProxy keeps the one it has.
    pub unresolved: BTreeSet<NodeId>,
}

pub(super) struct Routes {
    pub lookup: Arc<Lookup>,
    pub table: Table,
    pub problems: Vec<String>,
}

impl Routes {
    /// Computes the routes from the client's current snapshot. A name that does not resolve keeps its `previous` address.
    pub async fn build(client: &Client, previous: Option<&Self>) -> Result<Self> {
        let lookup = client
            .current()
            .ok_or_else(|| Failure::failed("the ring has no snapshot", "check `annulus status`"))?;
        let snapshot = lookup.snapshot();
        if snapshot.layout.hash != HashName::Xxh3_64 {
            return Err(Failure::refused(
                format!(
                    "ring {} uses {}, but routing in HAProxy needs xxh3-64",
                    snapshot.ring, snapshot.layout.hash
                ),
                format!(
                    "change its hash with `annulus ring convert {} --hash xxh3-64`",
                    snapshot.ring
                ),
            ));
        }
        let members = snapshot
            .members
            .iter()
            .filter(|member| member.state != MemberState::Removed);
        let resolved = members.map(async |member| {
            let address = match lookup.service(&member.node_id) {
                Some(service) => server_address(service).await,
                None => Err(
                    "no service address is published, so its requests fail; this needs a sidecar"
                        .to_owned(),
                ),
            };
            (&member.node_id, address)
        });
        let (mut servers, mut problems) = (BTreeMap::new(), Vec::new());
        let mut unresolved = BTreeSet::new();
        for (node, address) in join_all(resolved).await {
            let address = address.map_err(|error| problems.push(format!("node {node}: {error}")));
            if let Some(address) = address
                .ok()
                .or_else(|| previous?.table.servers.get(node).copied())
            {
                servers.insert(node.clone(), address);
            } else if lookup.service(node).is_some() {
                unresolved.insert(node.clone());
            }
        }
        let map = match previous {
            Some(previous) if Arc::ptr_eq(&previous.lookup, &lookup) => previous.table.map.clone(),
            _ => Arc::new(map(&lookup)),
        };
        let hashing = Hashing {
            seed: snapshot.layout.seed,
            hash_tags: snapshot.layout.hash_tags(),
        };
        let table = Table {
            hashing,
            map,
            servers,
            unresolved,
        };
        Ok(Self {
            lookup,
            table,
            problems,
        })
    }

    /// Fails if the ring's hash seed has changed. The seed is part of HAProxy's configuration, which its
    /// runtime API cannot change.
    pub fn check_seed(&self, previous: Option<&Self>) -> Result {
        let seed = |routes: &Self| routes.table.hashing.seed;
        if previous.is_none_or(|previous| seed(previous) == seed(self)) {
            return Ok(());
        }
        Err(Failure::failed(
            "the ring has a new seed, and HAProxy still hashes with the old one",
            "reload HAProxy, then restart this process",
        ))
    }
}

/// Resolves a service's address. One that HAProxy cannot parse would stop it from starting.
pub(super) async fn server_address(service: &Endpoint) -> Result<SocketAddr, String> {
    match resolve(service).await? {
        SocketAddr::V6(address) if address.scope_id() != 0 => Err(format!(
            "HAProxy cannot connect to {address}; publish a service address without an IPv6 zone"
        )),
        address => Ok(address),
    }
}

/// Builds HAProxy's map from slots to nodes. A slot is a prefix of the hash, so it is written as an IPv4
/// network. The configuration then does not depend on the number of slots, and doubling them needs no
/// reload.
fn map(lookup: &Lookup) -> Vec<String> {
    let table = &lookup.snapshot().layout.slots;
    let bits = table.bits();
    let lines = table.slots().filter_map(|slot| {
        let replicas = lookup
            .read_list(slot)
            .iter()
            .filter_map(|handle| lookup.member(*handle));
        let member = replicas.min_by_key(|member| member.availability != Availability::Up)?;
        let prefix = Ipv4Addr::from(slot.0 << (32 - bits));
        Some(format!("{prefix}/{bits} {}\n", member.node_id))
    });
    lines.collect()
}
