//! Each ring's recovery manifest, encoded once per epoch for all agents.

use std::collections::BTreeMap;

use annulus_membership::State;
use annulus_ring::{Checksum, RingName};
use bytes::Bytes;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Manifests(Mutex<BTreeMap<RingName, (Checksum, Bytes)>>);

impl Manifests {
    pub(crate) fn get(&self, state: &State, name: &RingName) -> Option<Bytes> {
        let ring = state.rings.get(name)?;
        let mut cache = self.0.lock();
        if cache
            .get(name)
            .is_none_or(|(checksum, _)| *checksum != ring.checksum)
        {
            cache.retain(|name, _| state.rings.contains_key(name));
            cache.insert(name.clone(), (ring.checksum, ring.manifest().into()));
        }
        cache.get(name).map(|(_, manifest)| manifest.clone())
    }
}
