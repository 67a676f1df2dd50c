//! Reports for a thousand stub agents. They share decoded views and send only the digests that the leader
//! asks for. Copies, seals and fences complete at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_proto::v1;
use annulus_test_doubles::agent::{Agent, Heard, Reporter};
use tokio::sync::mpsc;

use super::views::{View, Views};
use crate::stand_ins;

/// The agents stop when this is dropped.
#[derive(Default)]
pub struct Agents {
    by_name: BTreeMap<String, Agent>,
}

struct Shared {
    views: Views,
    /// Replaces the peer call by which a replica asks an owner to report its digest.
    peers: BTreeMap<String, mpsc::UnboundedSender<v1::SlotReport>>,
}

impl Agents {
    /// Starts one agent per (name, zone).
    pub fn start(servers: &[String], nodes: &[(&str, &str)]) -> Self {
        let channels = nodes.iter().map(|&(name, _)| {
            let (sender, inbox) = mpsc::unbounded_channel();
            ((name.to_owned(), sender), inbox)
        });
        let (peers, inboxes): (_, Vec<_>) = channels.unzip();
        let shared = Arc::new(Shared {
            views: Views::default(),
            peers,
        });
        let mut agents = Self::default();
        for (&(name, zone), inbox) in nodes.iter().zip(inboxes) {
            let hello = v1::Hello {
                ring: super::RING.to_owned(),
                zone: zone.to_owned(),
                takes_deltas: true,
                ..stand_ins::hello(name)
            };
            let node = Node {
                name: name.to_owned(),
                shared: Arc::clone(&shared),
                inbox,
                digests: Vec::new(),
                last_report: None,
                view: None,
                directive: v1::Directive::default(),
                retained: Vec::new(),
                deleted: BTreeSet::new(),
            };
            agents
                .by_name
                .insert(name.to_owned(), Agent::start_with(servers, hello, node));
        }
        agents
    }

    pub fn kill(&mut self, names: &[String]) {
        for name in names {
            self.by_name.remove(name).expect("a running agent");
        }
    }
}

struct Node {
    name: String,
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedReceiver<v1::SlotReport>,
    /// The digests from `inbox` that are not reported yet.
    digests: Vec<v1::SlotReport>,
    last_report: Option<v1::Report>,
    view: Option<Arc<View>>,
    directive: v1::Directive,
    retained: Vec<v1::SlotSet>,
    /// The (session, slot) pairs of retained replicas whose deletion was permitted.
    deleted: BTreeSet<(u64, u32)>,
}

impl Reporter for Node {
    const HEARTBEAT: Duration = Duration::from_secs(1);
    const KEEPS_HISTORY: bool = false;

    fn adopt(&mut self, message: &mut v1::View) -> u64 {
        let view = self.shared.views.decode(message, self.view.as_deref());
        self.retained = std::mem::take(&mut message.retained);
        self.view.insert(view).snapshot.epoch.0
    }

    fn on_directive(&mut self, directive: &v1::Directive) {
        self.directive.clone_from(directive);
    }

    fn next_report(&mut self) -> Option<v1::Report> {
        let mut report = self.report()?;
        if self.last_report.as_ref() != Some(&report) {
            self.last_report = Some(report.clone());
            self.ask_owners();
        } else if self.digests.is_empty() {
            return None;
        }
        report.slots.append(&mut self.digests);
        Some(report)
    }

    fn on_handshake(&mut self) {
        self.last_report = None;
    }

    /// Asks for digests again, because an owner may have reported one before it adopted the epoch.
    fn on_heartbeat(&mut self) {
        self.ask_owners();
    }

    async fn changed(&mut self) {
        self.inbox.recv_many(&mut self.digests, usize::MAX).await;
    }

    fn reconnects(heard: &Heard) -> bool {
        heard
            .refused
            .as_ref()
            .is_none_or(|refused| !refused.r#final)
    }
}

impl Node {
    fn ask_owners(&self) {
        let Some(view) = &self.view else { return };
        for &slot in &self.directive.verify {
            let digest = Some(view.digest(slot, &self.name));
            let report = v1::SlotReport {
                slot,
                digest,
                ..Default::default()
            };
            // Ignore a send error, because the owner may have been killed.
            let _ = self.shared.peers[view.owner(slot)].send(report);
        }
    }

    /// Builds the agent's report, or returns `None` while its view is older than the leader's directive.
    fn report(&mut self) -> Option<v1::Report> {
        let (node, directive) = (&self.name, &self.directive);
        let view = self
            .view
            .as_ref()
            .filter(|view| view.snapshot.epoch.0 >= directive.epoch)?;
        for permit in &directive.permits {
            self.deleted
                .extend(permit.slots.iter().map(|slot| (permit.session, *slot)));
        }
        for set in &mut self.retained {
            set.slots
                .retain(|slot| !self.deleted.contains(&(set.session, *slot)));
        }
        let mut report = v1::Report {
            adopted_epoch: view.snapshot.epoch.0,
            slots: view.progress.get(node).cloned().unwrap_or_default(),
            retained: self.retained.clone(),
            ..Default::default()
        };
        report
            .slots
            .extend(directive.verify.iter().map(|&slot| v1::SlotReport {
                slot,
                watermark: Some(view.position(slot)),
                digest: Some(view.digest(slot, view.owner(slot))),
                ..Default::default()
            }));
        for batch in directive.wave.iter().chain(&directive.more_waves) {
            let wave = batch.id;
            if batch.silent_owner {
                report.more_fenced.push(wave);
                let read = batch.tails.as_ref().map(|tails| tails.of.clone());
                report
                    .more_succeeded
                    .extend(read.map(|read| v1::Succeeded { wave, read }));
            } else if batch.owner == *node {
                let positions = batch
                    .slots
                    .iter()
                    .map(|slot| view.position(*slot))
                    .collect();
                report.more_sealed.push(v1::WaveReport { wave, positions });
            } else if !batch.sealed.is_empty() {
                let positions = batch.sealed.clone();
                report
                    .more_confirmed
                    .push(v1::WaveReport { wave, positions });
            }
        }
        Some(report)
    }
}
