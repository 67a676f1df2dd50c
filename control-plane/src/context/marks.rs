//! The leader's memory of the nodes' directory marks, which reveals a restore even if no peer remembers a
//! later state.

use std::collections::BTreeMap;

use annulus_membership::State;
use annulus_proto::convert::Hello;
use annulus_ring::{NodeId, RingName};
use parking_lot::Mutex;

/// The ring, the node and its data-directory ID.
type Directory = (RingName, NodeId, u128);

#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<BTreeMap<Directory, u64>>);

impl Marks {
    /// The highest mark that this server has received from the agent's directory, or 0.
    pub(crate) fn highest(&self, hello: &Hello) -> u64 {
        self.0.lock().get(&directory(hello)).copied().unwrap_or(0)
    }

    pub(crate) fn record(&self, state: &State, hello: &Hello, mark: u64) {
        let mut marks = self.0.lock();
        if let Some(highest) = marks.get_mut(&directory(hello)) {
            *highest = mark.max(*highest);
            return;
        }
        marks.retain(|(ring, node, id), _| {
            let registered = state.rings.get(ring).and_then(|ring| ring.registered(node));
            registered.is_some_and(|registration| registration.birth.0 == *id)
        });
        marks.insert(directory(hello), mark);
    }
}

fn directory(hello: &Hello) -> Directory {
    (hello.ring.clone(), hello.node_id.clone(), hello.birth)
}
