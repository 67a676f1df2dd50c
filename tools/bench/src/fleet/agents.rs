//! Lightweight agents. Each has its own connection and control stream, but no store and no
//! listener, so copies, seals and fences complete at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, from_agent::Message as Out, link_client::LinkClient, to_agent::Message as In},
};
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::views::{View, Views};
use crate::stand_ins;

const HEARTBEAT: Duration = Duration::from_secs(1);
const RECONNECT: Duration = Duration::from_millis(200);

/// The agents stop when this is dropped.
#[derive(Default)]
pub struct Agents {
    tasks: JoinSet<()>,
    by_name: BTreeMap<String, AbortHandle>,
}

struct Shared {
    servers: Vec<String>,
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
            servers: servers.to_vec(),
            views: Views::default(),
            peers,
        });
        let mut agents = Self::default();
        for (&(name, zone), inbox) in nodes.iter().zip(inboxes) {
            let agent = Agent {
                hello: v1::Hello {
                    ring: super::RING.to_owned(),
                    zone: zone.to_owned(),
                    takes_deltas: true,
                    ..stand_ins::hello(name)
                },
                shared: Arc::clone(&shared),
                inbox,
                view: None,
                directive: v1::Directive::default(),
                retained: Vec::new(),
                deleted: BTreeSet::new(),
            };
            agents
                .by_name
                .insert(name.to_owned(), agents.tasks.spawn(agent.run()));
        }
        agents
    }

    pub fn kill(&self, names: &[String]) {
        for name in names {
            self.by_name[name].abort();
        }
    }
}

struct Agent {
    hello: v1::Hello,
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedReceiver<v1::SlotReport>,
    view: Option<Arc<View>>,
    directive: v1::Directive,
    retained: Vec<v1::SlotSet>,
    /// The (session, slot) pairs of retained replicas whose deletion was permitted.
    deleted: BTreeSet<(u64, u32)>,
}

impl Agent {
    async fn run(mut self) {
        for server in self.shared.servers.clone().into_iter().cycle() {
            if let Some(leader) = self.stream(&server).await {
                self.stream(&leader).await;
            }
            tokio::time::sleep(RECONNECT).await;
        }
    }

    /// Runs one control stream. Returns the leader's address if the server redirects to it.
    async fn stream(&mut self, server: &str) -> Option<String> {
        let (sender, outgoing) = mpsc::unbounded_channel();
        let send = |message| {
            sender
                .send(v1::FromAgent {
                    message: Some(message),
                })
                .ok()
        };
        send(Out::Hello(self.hello.clone()))?;
        let mut client = LinkClient::new(stand_ins::channel(server))
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut incoming = client
            .open(UnboundedReceiverStream::new(outgoing))
            .await
            .ok()?
            .into_inner();
        let mut heartbeat = tokio::time::interval(HEARTBEAT);
        let (mut seq, mut last, mut digests) = (0, None, Vec::new());
        loop {
            tokio::select! {
                            message = incoming.message() => match message.ok()??.message? {
                                In::Welcome(welcome) => self.hello.incarnation = welcome.incarnation,
                                In::View(view) => self.adopt(view),
                                In::Directive(directive) => self.directive = directive,
                                In::Leader(leader) => return Some(leader.endpoint).filter(|at| !at.is_empty()),
                                In::Refused(refused) if refused.r#final => std::future::pending().await,
            In::Refused(_) => return None,
                                In::RenewAck(_) => continue,
                            },
                            _ = self.inbox.recv_many(&mut digests, usize::MAX) => {}
                            _ = heartbeat.tick() => {
                                seq += 1;
                                send(Out::Renew(v1::Renew { seq, ..Default::default() }))?;
                                // Ask for digests again, because an owner may have reported one before it adopted the epoch.
                                self.ask_owners();
                                continue;
                            }
                        }
            let Some(mut report) = self.report() else {
                continue;
            };
            let changed = last.as_ref() != Some(&report);
            if changed {
                last = Some(report.clone());
                self.ask_owners();
            }
            if changed || !digests.is_empty() {
                report.slots.append(&mut digests);
                send(Out::Report(report))?;
            }
        }
    }

    fn adopt(&mut self, message: v1::View) {
        let view = self.shared.views.decode(&message, self.view.as_deref());
        self.hello.adopted_epoch = view.snapshot.epoch.0;
        self.view = Some(view);
        self.retained = message.retained;
    }

    fn ask_owners(&self) {
        let Some(view) = &self.view else { return };
        for &slot in &self.directive.verify {
            let digest = Some(view.digest(slot, &self.hello.node_id));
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
        let (node, directive) = (&self.hello.node_id, &self.directive);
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
