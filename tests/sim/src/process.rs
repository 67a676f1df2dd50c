//! What runs on simulated hosts: the product's own servers and data nodes.

use std::{
    num::{NonZeroU32, NonZeroU64},
    path::PathBuf,
};

use annulus_control_plane::{
    Config, Ended, Server, Wiring,
    raft::{MemoryStorage, Storage, WallClock},
};
use annulus_kv::{CopyLimits, KvConfig, store::Store};
use annulus_ring::{Endpoint, NodeId, RingName, Zone};

use crate::{
    clock::Clock, copies::Copies, disk::Disk, net, peek::Peek, record::Record, voters::Voters,
};

/// One server of the control plane, as often as it is started.
#[derive(Clone, Debug)]
pub struct ServerPlan {
    /// Its number, from 1.
    pub id: u64,
    /// The host that it runs on.
    pub host: String,
    /// Its log, which outlives it.
    pub log: MemoryStorage,
    /// Its machine's wall clock.
    pub clock: Clock,
    /// Who shall be in the control plane.
    pub voters: Voters,
    /// What happens is told here.
    pub record: Record,
    /// Lets the schedule look in.
    pub peek: Peek,
}

impl ServerPlan {
    /// Its host.
    #[must_use]
    pub fn host(&self) -> String {
        self.host.clone()
    }

    /// Runs it until it ends by itself.
    ///
    /// # Errors
    /// It does not start.
    pub async fn run(self) -> turmoil::Result {
        let id = NonZeroU64::new(self.id).expect("servers are numbered from 1");
        let mut config = Config::new(id, net::local_address(), PathBuf::new());
        config.advertise = Some(net::endpoint(&self.host()));
        config.log.snapshot_every = NonZeroU64::new(40).expect("40 is not 0");
        let ms = |ms| NonZeroU32::new(ms).expect("no setting is 0");
        config.limits.epoch_interval_ms = ms(20);
        config.watch.progress_ms = ms(500);
        config.watch.behind_ms = ms(1_500);
        config.watch.ahead_ms = ms(500);
        config.link.fresh_ms = ms(1_500);
        config.link.silent_ms = ms(4_000);
        let clock = self.clock.clone();
        let wiring = Wiring {
            dial: net::server_dial(),
            storage: Some(Storage::Memory(self.log.clone())),
            wall_clock: WallClock::new(move || {
                let since = turmoil::since_epoch().unwrap_or_default();
                clock.shows(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
            }),
        };
        let incoming = net::listen().await?;
        let started = Server::start_with(config, wiring, incoming, net::local_address()).await;
        let server = match started {
            Ok(server) => server,
            // On a full disk it may say so at once. Whoever never starts is missed when all is healed.
            Err(error) => {
                self.record
                    .say(&self.host(), &format!("does not start: {error}"));
                return Ok(());
            }
        };
        self.record.say(&self.host(), "started");
        self.peek.at(server.node());
        let ended = tokio::select! {
            biased;
            ended = server.ended() => ended,
            () = self.voters.see_to_it(server.node()) => return Ok(()),
        };
        match ended {
            Ended::Stopped => self.record.say(&self.host(), "stopped"),
            Ended::Failed(why) => self.record.say(&self.host(), &format!("failed: {why}")),
        }
        Ok(())
    }
}

/// One data node, as often as it is started.
#[derive(Clone, Debug)]
pub struct NodePlan {
    /// Its name, and its host's.
    pub name: NodeId,
    /// Its failure domain.
    pub zone: Zone,
    /// The ring it serves.
    pub ring: RingName,
    /// Servers of the control plane.
    pub control: Vec<Endpoint>,
    /// Its store's disk, which outlives it.
    pub disk: Disk,
    /// Where its agent keeps who it is.
    pub dir: PathBuf,
    /// What it was seen to hold.
    pub copies: Copies,
    /// What happens is told here.
    pub record: Record,
}

impl NodePlan {
    /// Runs it until its store fails.
    ///
    /// # Errors
    /// It does not start.
    pub async fn run(self) -> turmoil::Result {
        // The system lets go of a dead process's lock; here nobody died but a runtime.
        match std::fs::remove_file(self.dir.join("agent/lock")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let mut config = KvConfig::new(
            self.dir.clone(),
            net::local_address(),
            self.ring.clone(),
            self.name.clone(),
            self.zone.clone(),
            self.control.clone(),
        );
        config.dial = net::client_dial();
        // Measured on the machine's clock, which no seed repeats.
        config.copy_limits = CopyLimits {
            eases: false,
            ..CopyLimits::default()
        };
        let pace = {
            let disk = self.disk.clone();
            move || disk.sync_takes()
        };
        let store = Store::open_simulated(self.disk.open(), pace)?;
        let incoming = net::listen().await?;
        let host = self.name.to_string();
        let server = annulus_kv::Server::start_on(
            &config,
            net::endpoint(&host),
            store,
            incoming,
            net::local_address(),
        )?;
        self.record.say(&host, "started");
        let fault = tokio::select! {
            biased;
            fault = server.failed() => fault,
            () = async {
                self.copies.watch(&server).await;
                std::future::pending().await
            } => return Ok(()),
        };
        self.record
            .say(&host, &format!("its store failed: {fault}"));
        Ok(())
    }
}
