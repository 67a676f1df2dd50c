//! The revocations that this node enforces: the saved ones, until a leader sends newer ones.

use annulus_client::{
    Dial,
    revocations::{Saved, Saver, Unreadable, is_misordered},
};
use annulus_proto::v1;
use annulus_ring::ClusterId;

use crate::context::Shared;

/// Enforces the list in the agent's directory. Blocks.
pub(crate) fn load(shared: &Shared) -> Result<(), Unreadable> {
    let dial = &shared.config.dial;
    Saved::read(&shared.config.dir, dial)?.enforce(shared.identity.get().cluster_id, dial);
    Ok(())
}

/// Enforces and saves the list in a verified `origin`. Only a leader that has accepted this node sends one.
pub(super) fn learn(dial: &Dial, saver: &Saver, cluster: ClusterId, origin: &v1::Origin) {
    let Some(mut list) = origin.revocations.clone() else {
        return;
    };
    // The known list outlasts restarts, so it would otherwise hide all of this leader's lists for good.
    if is_misordered(dial, &list, origin.generation) {
        list.history = origin.generation;
    }
    dial.learn_revocations(&list);
    saver.save(cluster, &list);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_leader_with_a_lower_restore_number_counts_once_it_has_recovered_the_ring() {
        let dial = Dial::default();
        let (saver, known) = (Saver::start(Path::new("unused"), &dial), dial.revocations());
        for (history, generation, version, expected) in [
            (100, 101, 5, 5),
            (90, 91, 2, 5),
            (90, 102, 2, 2),
            (90, 102, 3, 3),
            (90, 102, 2, 3),
            (100, 101, 6, 3),
        ] {
            let origin = v1::Origin {
                generation,
                revocations: Some(v1::Revocations {
                    identities: Vec::new(),
                    history,
                    version,
                }),
                ..v1::Origin::default()
            };
            learn(&dial, &saver, ClusterId(1), &origin);
            assert_eq!(known.borrow().as_ref().unwrap().version, expected);
        }
    }
}
