//! The `Lookup` service, which routes keys by a source's newest snapshot.

use std::{collections::HashMap, sync::Arc};

use annulus_proto::{convert, grpc, snapshot::services, v1};
use annulus_ring::{Availability, Handle, Lookup as Table, LookupError, RingName};
use tonic::{Code, Request, Response, Status, metadata::MetadataMap};

use crate::{Refusal, Source, hub::Published};

/// The limit on keys per call.
pub const MAX_LOOKUP_KEYS: usize = 1_000;
/// The limit on a request's size. It also bounds the keys that are decoded before they are counted.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;

/// The `Lookup` gRPC service over a [`Source`].
#[derive(Debug)]
pub struct Lookup<S> {
    source: Arc<S>,
}

impl<S: Source> Lookup<S> {
    pub(crate) fn new(source: Arc<S>) -> Self {
        Self { source }
    }

    /// A ring's newest snapshot. An unknown ring is looked up first, because this source may lag.
    async fn newest(
        &self,
        ring: &RingName,
        metadata: &MetadataMap,
    ) -> Result<Arc<Published>, Status> {
        let hub = &self.source.publisher().hub;
        if let Some(newest) = hub.newest(ring) {
            return Ok(newest);
        }
        let found = self.source.find(ring, metadata).await;
        if !self.source.is_unknown_upstream(ring) {
            found?;
        }
        let unknown = || self.source.refuse(Refusal::UnknownRing(ring.clone()));
        hub.newest(ring).ok_or_else(unknown)
    }
}

#[tonic::async_trait]
impl<S: Source> v1::lookup_server::Lookup for Lookup<S> {
    async fn lookup(
        &self,
        request: Request<v1::LookupRequest>,
    ) -> Result<Response<v1::LookupResponse>, Status> {
        if let Some(status) = self.source.unavailable() {
            return Err(status);
        }
        let (metadata, _, request) = request.into_parts();
        let ring = check(&request).map_err(|refusal| self.source.refuse(refusal))?;
        let newest = self.newest(&ring, &metadata).await?;
        let table = newest.table::<S>(&ring).await.ok_or_else(|| {
            Status::internal(format!(
                "cannot read epoch {} of ring {ring}; try another server, and report this as a bug",
                newest.epoch
            ))
        })?;
        let routes = routes(&table, &request).map_err(|error| {
            let details = HashMap::from([("ring".to_owned(), ring.to_string())]);
            let message = format!("ring {ring}: {error}");
            grpc::error(Code::FailedPrecondition, "NotFounded", &message, details)
        })?;
        Ok(Response::new(v1::LookupResponse {
            generation: newest.generation.0,
            epoch: newest.epoch.0,
            // A source that has never confirmed its snapshot reports a time that does not fit.
            behind_ms: u64::try_from(self.source.behind(&ring).as_millis()).ok(),
            routes,
        }))
    }
}

/// Validates a request and returns its ring.
fn check(request: &v1::LookupRequest) -> Result<RingName, Refusal> {
    let ring = convert::ring_name("ring", &request.ring)?;
    match request.keys.len() + request.binary_keys.len() {
        1..=MAX_LOOKUP_KEYS => Ok(ring),
        found => Err(Refusal::Field {
            field: "keys",
            reason: format!(
                "found {found} in keys and binary_keys, expected 1 to {MAX_LOOKUP_KEYS}"
            ),
        }),
    }
}

fn routes(table: &Table, request: &v1::LookupRequest) -> Result<Vec<v1::KeyRoute>, LookupError> {
    let text = (request.keys.iter()).map(|key| route(table, key.as_bytes(), key));
    let binary = (request.binary_keys.iter()).map(|key| route(table, key, ""));
    text.chain(binary).collect()
}

fn route(table: &Table, key: &[u8], shown: &str) -> Result<v1::KeyRoute, LookupError> {
    let found = table.route(key)?;
    let read_set = nodes(table, found.handles());
    Ok(v1::KeyRoute {
        key: shown.to_owned(),
        slot: Some(found.slot.0),
        owner: read_set.first().cloned(),
        read_set,
        write_set: nodes(table, &table.sets(found.slot).write_set()),
    })
}

fn nodes(table: &Table, handles: &[Handle]) -> Vec<v1::RouteNode> {
    let members = handles.iter().filter_map(|handle| table.member(*handle));
    members
        .map(|member| v1::RouteNode {
            node: member.node_id.to_string(),
            zone: member.zone.to_string(),
            endpoint: member.endpoint.to_string(),
            service: (table.service(&member.node_id)).map_or_else(String::new, ToString::to_string),
            down: member.availability == Availability::Down,
        })
        .collect()
}

impl Published {
    /// This epoch's lookup table. The first caller compiles it on a blocking thread, in O(members +
    /// slots x rf), and other callers wait for the result. `None` if the snapshot is invalid.
    async fn table<S: Source>(self: &Arc<Self>, ring: &RingName) -> Option<Arc<Table>> {
        let make = || async {
            let (published, ring) = (Arc::clone(self), ring.clone());
            let compiled = S::blocking(move || published.compile(&ring)).await;
            compiled.ok().flatten()
        };
        self.compiled.get_or_init(make).await.clone()
    }

    fn compile(&self, ring: &RingName) -> Option<Arc<Table>> {
        let snapshot = self.decoded.get_or_init(|| self.decode(&self.bytes, ring));
        let table = match &self.compiled_before {
            Some(before) => before.updated(snapshot.clone()?),
            None => Table::compile(snapshot.clone()?),
        };
        Some(Arc::new(
            table.ok()?.with_services(services(&self.bytes).ok()?),
        ))
    }
}
