//! The loss of all servers, and the ring's recovery from an old backup and a survey of the stores.

use std::time::Duration;

use annulus_client::admin::Read;
use annulus_control_plane::raft::backup::Backup;
use annulus_mover::{
    Task,
    survey::{Store, Surveys},
};
use annulus_proto::v1;

use super::{
    driver::{Driver, Result},
    invariants::Invariants,
    mover::Program,
    operations::zone_of,
};

const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

impl Driver {
    pub fn save_backup(&mut self) -> Result {
        let bytes = self.call("backup", async |admin, _| {
            admin.client.save_backup(Read::Linearizable).await
        })?;
        self.backup = Some(Backup::decode(&bytes).map_err(|error| error.to_string())?);
        Ok(())
    }

    /// The movers keep running, with the tasks and tokens of the lost history.
    pub fn restore(&mut self) -> Result {
        self.world
            .restore_servers(self.backup.take().expect("a run restores once"))?;
        self.has_one_server = true;
        self.invariants = Invariants::default();
        // A survey reads the stores one by one, and needs them all.
        self.outlast_overlaps()?;
        self.shared
            .with(|state| state.elections.is_suspended = true);
        let surveys = self.survey()?.into_messages();
        self.call("adopt", async move |admin, request_id| {
            let request = v1::AdoptRingRequest {
                request_id,
                ring: admin.ring.to_string(),
                surveys: surveys.clone(),
                ..Default::default()
            };
            admin.client.adopt_ring(request).await
        })?;
        self.shared
            .with(|state| state.elections.is_suspended = false);
        self.set_pause(None)?;
        self.call("release the hold", async |admin, request_id| {
            let request = v1::BrakeRequest {
                request_id,
                ring: admin.ring.to_string(),
                reason: None,
                ..Default::default()
            };
            admin.client.hold_ring(request).await.map(drop)
        })
    }

    fn survey(&mut self) -> Result<Surveys> {
        let stores = self.shared.with(|state| {
            Vec::from_iter(state.store.nodes.iter().map(|(name, node)| Store {
                node: name.clone(),
                address: node.address.clone(),
                zone: Some(zone_of(name).to_owned()),
                ..Store::default()
            }))
        });
        let program = Program {
            host: "operator".to_owned(),
            shared: self.shared.clone(),
            record: self.world.record.clone(),
        };
        let collected = self.call("survey", async move |admin, _| {
            let task = admin.client.recovery(&admin.ring).await?.survey;
            let task = Task::try_from(task.expect("a restored ring is in recovery"))
                .expect("a valid task");
            Ok(Surveys::collect(&program, &task, stores.clone(), SURVEY_TIMEOUT).await)
        })?;
        collected.map_err(|failures| format!("surveys failed: {failures:?}"))
    }
}
