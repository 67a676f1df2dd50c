//! The loss of all servers, and the ring's recovery from an old backup and the sidecars' views.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_control_plane::raft::backup::Backup;
use annulus_proto::v1;
use tokio::{sync::watch, time::sleep};

use super::driver::{Driver, SETTLE_WITHIN};

const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Driver<'_> {
    /// Repeats an admin call from a new host until it succeeds.
    fn call<T: Clone + 'static>(
        &mut self,
        host: &str,
        call: impl AsyncFn(&AdminClient) -> Result<T, AdminError> + 'static,
    ) -> Result<T, String> {
        let (config, (sender, result)) = (self.world.admin_config(), watch::channel(None));
        self.world.sim.client(host, async move {
            let admin = AdminClient::start(config)?;
            while sender.borrow().is_none() {
                sender.send_replace(call(&admin).await.ok());
                sleep(RETRY_DELAY).await;
            }
            Ok(())
        });
        self.wait(SETTLE_WITHIN, host, |_, _| result.borrow().is_some())?;
        let value = result.borrow().clone();
        value.ok_or_else(|| format!("{host} has no result"))
    }

    pub(super) fn save_backup(&mut self) -> Result<Backup, String> {
        let save = async |admin: &AdminClient| admin.save_backup(Read::Linearizable).await;
        Backup::decode(&self.call("backup", save)?).map_err(|error| error.to_string())
    }

    /// Replaces the servers with one that starts from `backup`, and recovers the ring.
    pub(super) fn restore(&mut self, backup: Backup) -> Result<(), String> {
        self.drew("recovery");
        self.world.say("FAULT: all servers are lost");
        self.world.restore_servers(backup)?;
        let ring = self.world.ring.to_string();
        let adopt = v1::AdoptRingRequest {
            request_id: self.random.u128(..).to_be_bytes().to_vec().into(),
            ring: ring.clone(),
            absent: Vec::new(),
            ..Default::default()
        };
        let name = self.world.ring.clone();
        self.call("reports", async move |admin| {
            while !admin.recovery(&name).await?.absent.is_empty() {
                sleep(RETRY_DELAY).await;
            }
            Ok(())
        })?;
        self.call("adoption", async move |admin| {
            admin.adopt_ring(adopt.clone()).await?;
            let release = v1::BrakeRequest {
                ring: ring.clone(),
                ..v1::BrakeRequest::default()
            };
            admin.pause_ring(release.clone()).await?;
            admin.hold_ring(release).await.map(drop)
        })
    }
}
