//! Records epochs as they are committed, because the final audit cannot read destroyed servers.

use annulus_proto::snapshot::{Expect, verify_and_decode};
use annulus_ring::{Checksum, Epoch};
use annulus_sim::{
    judge::{Kept, LayoutDiffer, Observation, Stamp},
    world::World,
};

/// A cursor over the epochs of all generations.
#[derive(Debug, Default)]
pub struct Archive {
    newest: Epoch,
    layout_differ: LayoutDiffer,
}

impl Archive {
    /// Adds the epochs committed since the last call to the history.
    ///
    /// # Errors
    /// A server stores an invalid snapshot.
    pub fn update(&mut self, world: &World<'_>) -> turmoil::Result {
        if world.progress().epoch <= self.newest {
            return Ok(());
        }
        let expect = Expect {
            cluster_id: None,
            ring: &world.ring,
            held: None,
        };
        for server in &world.servers {
            for bytes in server.peek.snapshots(&world.ring, self.newest) {
                let snapshot = verify_and_decode(&bytes, expect)?;
                self.newest = snapshot.epoch;
                world.seen.note(self.layout_differ.next(&snapshot));
                world.seen.note(Observation::Kept(Kept {
                    server: "archive".to_owned(),
                    at: world.seen.now(),
                    stamp: Stamp {
                        generation: snapshot.generation,
                        epoch: snapshot.epoch,
                        checksum: Checksum(bytes.checksum[..].try_into()?),
                    },
                    previous: Some(snapshot.previous_checksum),
                }));
            }
        }
        Ok(())
    }
}
