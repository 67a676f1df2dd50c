//! A scripted leader that publishes views, sends directives and records the nodes' reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use annulus_proto::v1::{self, from_agent, link_server, to_agent};
use annulus_ring::{
    Availability, Checksum, ClusterId, Endpoint, Epoch, Generation, Handle, HashName, Incarnation,
    Layout, Member, MemberState, NodeId, Position, Replication, RingName, Slot, SlotChange,
    SlotTable, Snapshot, Step, Transition, TransitionId, Weight, Zone,
};
use annulus_security::{Gate, Limits, Tls};
use bytes::Bytes;
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::{StreamExt, wrappers::TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

pub const CLUSTER: u128 = 0xc0ffee;

/// Everything that one node has reported, merged across its control streams.
#[derive(Clone, Debug, Default)]
pub struct Reported {
    pub adopted: u64,
    pub load: v1::Load,
    pub slot_loads: Vec<v1::SlotLoad>,
    pub slots: BTreeMap<(u64, u32), v1::SlotReport>,
    pub source: BTreeMap<(u64, u32, String), v1::SlotDigest>,
    pub sealed: Option<v1::WaveReport>,
    pub confirmed: Option<v1::WaveReport>,
    pub busy: Option<Vec<u64>>,
    pub fenced: Option<u64>,
    pub succeeded: Option<v1::Succeeded>,
    pub behind: u32,
    pub comparison: Option<v1::ReplicaComparison>,
    pub free_bytes: u64,
    pub problem: Option<v1::Problem>,
    pub store_reset: Option<v1::StoreReset>,
    pub warm_up_loss: Option<v1::WarmUpLoss>,
    pub unreached: Vec<v1::Unreached>,
    pub retained: BTreeMap<u64, Vec<u32>>,
    pub hellos: Vec<v1::Hello>,
    pub renewals: u64,
    /// The highest mark in its heartbeats.
    pub mark: u64,
    /// How often the node called `ConfirmPermit`.
    pub permits_asked: u64,
}

/// The ring's state and the leader's behavior, as the test sets them.
#[derive(Clone, Debug)]
pub struct Script {
    pub epoch: u64,
    pub previous: Checksum,
    pub members: Vec<&'static str>,
    pub replicas: u8,
    /// The write quorum, if there are that many replicas.
    pub quorum: u8,
    pub lists: Vec<Vec<&'static str>>,
    pub reigns: Vec<u64>,
    pub last_changes: Vec<u64>,
    /// The transition's ID and step, and the new replica set of slot 0.
    pub transition: Option<(u64, Step, Vec<&'static str>)>,
    /// The new replica set of all other slots, if they move too.
    pub other: Option<Vec<&'static str>>,
    pub view: Option<v1::View>,
    pub directives: BTreeMap<String, v1::Directive>,
    pub aborted_births: BTreeSet<Bytes>,
    pub births: BTreeMap<Bytes, u64>,
    pub endpoints: BTreeMap<String, String>,
    pub elsewhere: Option<String>,
    /// The name of the rejection that every handshake gets.
    pub rejects: Option<&'static str>,
    /// The only node to which `rejects` applies, if not all.
    pub rejects_only: Option<&'static str>,
    /// Whether each welcome says that the node replaces a lost directory.
    pub rebuilds: bool,
    /// Whether each welcome has the node's highest mark.
    pub returns_marks: bool,
    pub feature_level: u32,
    /// The members that are marked down.
    pub down: Vec<&'static str>,
    pub marked_down: Vec<v1::MarkedDown>,
    pub generation: u64,
    pub kept_generation: u64,
    pub permits: bool,
    /// Whether responses to `ConfirmPermit` are held back.
    pub permits_late: bool,
    /// Nodes that receive no views or directives, although their control streams stay open.
    pub frozen: BTreeSet<&'static str>,
    /// The ring's policy. `None` means that of a durable ring.
    pub terms: Option<v1::RingTerms>,
    /// Whether nodes started from now on use a short control stream timeout.
    pub short_silence: bool,
    /// Whether nodes started from now on copy one slot at a time.
    pub one_by_one: bool,
    /// Pairs of a node and an endpoint to which it cannot open new connections.
    pub broken: Arc<Mutex<BTreeSet<(&'static str, String)>>>,
    /// Whether heartbeat acks state that a majority of servers confirmed the leader.
    pub confirms: bool,
    /// Each member's incarnation in the snapshot. The default is 1.
    pub incarnations: BTreeMap<&'static str, u64>,
    /// Whether the view stops the ring for a change of hash or slot count.
    pub converting: bool,
    /// Slots that lost all their replicas and restarted empty.
    pub begun_empty: Vec<v1::BegunEmpty>,
    /// The node, session and slot of each outgoing replica of an ended transition.
    pub lost: Vec<(&'static str, u64, u32)>,
}

pub struct Leader {
    /// With a directory for certificates, the leader and its nodes require TLS.
    certificates: Option<tempfile::TempDir>,
    script: Mutex<Script>,
    reports: watch::Sender<BTreeMap<String, Reported>>,
    changed: watch::Sender<u64>,
}

fn handle(node: &str) -> Handle {
    Handle(u16::from(node.as_bytes()[0] - b'a'))
}

impl Leader {
    pub async fn start() -> (Arc<Self>, Endpoint, tokio::task::JoinHandle<()>) {
        Self::start_with(None).await
    }

    pub fn credentials(&self, identity: &str) -> Option<Tls> {
        let dir = self.certificates.as_ref()?;
        Some(crate::tls::credentials(dir.path(), identity))
    }

    pub async fn start_with(
        certificates: Option<tempfile::TempDir>,
    ) -> (Arc<Self>, Endpoint, tokio::task::JoinHandle<()>) {
        let script = Script {
            epoch: 0,
            previous: Checksum::default(),
            members: Vec::new(),
            replicas: 2,
            quorum: 2,
            lists: vec![Vec::new(); 2],
            reigns: vec![0; 2],
            last_changes: vec![0; 2],
            transition: None,
            other: None,
            view: None,
            directives: BTreeMap::new(),
            aborted_births: BTreeSet::new(),
            births: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            elsewhere: None,
            rejects: None,
            rejects_only: None,
            rebuilds: false,
            returns_marks: false,
            feature_level: annulus_ring::FeatureLevel::NEWEST.0,
            down: Vec::new(),
            marked_down: Vec::new(),
            generation: 1,
            kept_generation: 0,
            permits: true,
            permits_late: false,
            frozen: BTreeSet::new(),
            terms: None,
            short_silence: false,
            one_by_one: false,
            converting: false,
            broken: Arc::default(),
            confirms: true,
            incarnations: BTreeMap::new(),
            begun_empty: Vec::new(),
            lost: Vec::new(),
        };
        let leader = Arc::new(Self {
            certificates,
            script: Mutex::new(script),
            reports: watch::Sender::default(),
            changed: watch::Sender::new(0),
        });
        leader.publish(|_| {});
        let (endpoint, task) = leader.listen().await;
        (leader, endpoint, task)
    }

    pub async fn listen(self: &Arc<Self>) -> (Endpoint, tokio::task::JoinHandle<()>) {
        annulus_test_support::cluster_limit::wait_for_turn();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
        let service = link_server::LinkServer::new(Service(self.clone()));
        let gate = Gate::new(self.credentials("server/leader"), Limits::default());
        let routes = gate.routes(tonic::service::Routes::new(service));
        let task = tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_routes(routes);
            server
                .serve_with_incoming(gate.incoming(TcpListenerStream::new(listener)))
                .await
                .unwrap();
        });
        (endpoint, task)
    }

    pub fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().unwrap()
    }

    /// Steps down without naming a successor, or becomes leader again with all reports forgotten.
    pub fn lead(&self, leads: bool) {
        self.script().elsewhere = (!leads).then(String::new);
        if leads {
            self.reports.send_modify(BTreeMap::clear);
        }
        self.bump();
    }

    /// Stops sending views and directives to these nodes, until [`Self::thaw`].
    pub fn freeze(&self, nodes: &[&'static str]) {
        self.script().frozen.extend(nodes);
    }

    pub fn thaw(&self, nodes: &[&'static str]) {
        self.script().frozen.retain(|node| !nodes.contains(node));
        self.bump();
    }

    /// Releases the `ConfirmPermit` responses that were held back.
    pub fn answer(&self) {
        self.script().permits_late = false;
        self.bump();
    }

    fn bump(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    /// Applies `change`, publishes the next epoch and returns it.
    pub fn publish(&self, change: impl FnOnce(&mut Script)) -> u64 {
        let mut script = self.script();
        script.epoch += 1;
        let (running, lists) = (script.transition.clone(), script.lists.clone());
        change(&mut script);
        if let (Some((id, ..)), None) = (running, &script.transition) {
            for (slot, old) in (0..).zip(lists) {
                let new = &script.lists[slot as usize];
                let losers = old.into_iter().filter(|node| !new.contains(node));
                let losers: Vec<_> = losers.map(|node| (node, id, slot)).collect();
                script.lost.extend(losers);
            }
        }
        self.publish_script(script)
    }

    /// The non-generic part of `publish`, split off so that it is compiled only once.
    fn publish_script(&self, mut script: MutexGuard<'_, Script>) -> u64 {
        let script = &mut *script;
        let bits = u8::try_from(script.lists.len().ilog2()).unwrap();
        let mut slots = SlotTable::empty(bits, script.replicas);
        for (slot, list) in (0..).map(Slot).zip(&script.lists) {
            slots.set(
                slot,
                &list.iter().map(|node| handle(node)).collect::<Vec<_>>(),
            );
        }
        let mut members: Vec<_> = script
            .members
            .iter()
            .map(|node| Member {
                node_id: NodeId::new(node).unwrap(),
                incarnation: Incarnation(script.incarnations.get(node).copied().unwrap_or(1)),
                handle: handle(node),
                zone: Zone::new(node).unwrap(),
                weight: Weight::new(1).unwrap(),
                endpoint: Endpoint::new(&script.endpoints[*node]).unwrap(),
                state: MemberState::Active,
                availability: match script.down.contains(node) {
                    true => Availability::Down,
                    false => Availability::Up,
                },
            })
            .collect();
        members.sort_by(|one, other| one.node_id.cmp(&other.node_id));
        let mut snapshot = Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId(CLUSTER),
            ring: RingName::new("r").unwrap(),
            generation: Generation(script.generation),
            epoch: Epoch(script.epoch),
            previous_checksum: script.previous,
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication {
                    rf: script.replicas,
                    w: script.replicas.min(script.quorum),
                    r: (script.replicas - 1).max(1),
                },
                slots,
            },
            members,
            transition: script
                .transition
                .as_ref()
                .map(|(id, step, list)| Transition {
                    replication: None,
                    id: TransitionId(*id),
                    step: *step,
                    target: vec![SlotChange {
                        slot: Slot(0),
                        to: list.iter().map(|node| handle(node)).collect(),
                    }],
                }),
        };
        if let (Some(running), Some(list)) = (&mut snapshot.transition, &script.other) {
            let others = (0..).map(Slot).zip(&script.lists).skip(1);
            running.target.extend(others.map(|(slot, _)| SlotChange {
                slot,
                to: list.iter().map(|node| handle(node)).collect(),
            }));
        }
        let encoded = annulus_proto::snapshot::encode(&snapshot, &Default::default());
        script.previous = encoded.checksum;
        script.view = Some(v1::View {
            converting: script.converting,
            marked_down: script.marked_down.clone(),
            kept_generation: script.kept_generation,
            begun_empty: script.begun_empty.clone(),
            snapshot: Some(encoded.message()),
            reigns: script.reigns.clone(),
            last_changes: script.last_changes.clone(),
            terms: script.terms.clone(),
            ..v1::View::default()
        });
        let epoch = script.epoch;
        self.bump();
        epoch
    }

    /// Replaces the bytes of the newest snapshot. Nodes that are not frozen may already have the
    /// original.
    pub fn replace(&self, change: impl FnOnce(v1::SnapshotBytes) -> v1::SnapshotBytes) {
        let mut script = self.script();
        let view = script.view.as_mut().unwrap();
        let snapshot = change(view.snapshot.take().unwrap());
        let checksum = snapshot.checksum[..].try_into().unwrap();
        view.snapshot = Some(snapshot);
        script.previous = Checksum(checksum);
    }

    /// Enters a step of transition `id`, which moves slot 0 to the replica set `list`.
    pub fn step(&self, id: u64, step: Step, list: &[&'static str]) -> u64 {
        self.publish(|script| {
            script.transition = Some((id, step, list.to_vec()));
            if step.changes_sets() {
                script.last_changes[0] = script.epoch;
                if script.other.is_some() {
                    script.last_changes[1..].fill(script.epoch);
                }
            }
        })
    }

    pub fn direct(&self, node: &str, directive: v1::Directive) {
        let mut script = self.script();
        let epoch = if directive.epoch == 0 {
            script.epoch
        } else {
            directive.epoch
        };
        script
            .directives
            .insert(node.to_owned(), v1::Directive { epoch, ..directive });
        drop(script);
        self.bump();
    }

    /// The replicas that `node` must retain.
    fn retained_by(&self, node: &str) -> Vec<v1::SlotSet> {
        let mut sets: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        for (loser, session, slot) in &self.script().lost {
            if *loser == node {
                sets.entry(*session).or_default().push(*slot);
            }
        }
        let sets = sets.into_iter();
        sets.map(|(session, slots)| v1::SlotSet { session, slots })
            .collect()
    }

    pub fn reported(&self, node: &str) -> Reported {
        self.reports.borrow().get(node).cloned().unwrap_or_default()
    }

    /// Waits until a node's reports satisfy `predicate`.
    pub async fn until(
        &self,
        node: &str,
        what: &str,
        predicate: impl Fn(&Reported) -> bool,
    ) -> Reported {
        let mut reports = self.reports.subscribe();
        let waiting = reports.wait_for(|all| all.get(node).is_some_and(&predicate));
        match tokio::time::timeout(std::time::Duration::from_secs(20), waiting).await {
            Ok(found) => found.unwrap()[node].clone(),
            Err(_) => panic!(
                "waited for {node}: {what}; reported: {:?}",
                self.reported(node)
            ),
        }
    }

    pub async fn adopted(&self, nodes: &[&str], epoch: u64) {
        for node in nodes {
            self.until(node, &format!("epoch {epoch}"), |one| one.adopted >= epoch)
                .await;
        }
    }

    fn take(&self, node: &str, report: v1::Report) {
        self.reports.send_modify(|all| {
            let known = all.entry(node.to_owned()).or_default();
            known.adopted = known.adopted.max(report.adopted_epoch);
            for slot in report.slots {
                match &slot.digest {
                    Some(digest) if !digest.peer.is_empty() => {
                        let key = (slot.session, slot.slot, digest.peer.clone());
                        known.source.insert(key, digest.clone());
                    }
                    _ => {
                        known.slots.insert((slot.session, slot.slot), slot);
                    }
                }
            }
            known.sealed = report.sealed;
            known.confirmed = report.confirmed;
            known.busy = report.busy.map(|busy| busy.waves);
            known.fenced = report.fenced_wave;
            known.succeeded = report.succeeded;
            known.behind = report.behind_ranges;
            known.comparison = report.comparison;
            known.free_bytes = report.free_bytes;
            known.problem = report.problem;
            known.store_reset = report.store_reset;
            known.warm_up_loss = report.warm_up_loss;
            known.unreached = report.unreached;
            known.retained = report
                .retained
                .into_iter()
                .map(|set| (set.session, set.slots))
                .collect();
        });
    }
}

struct Service(Arc<Leader>);

fn out(message: to_agent::Message) -> Result<v1::ToAgent, Status> {
    Ok(v1::ToAgent {
        origin: None,
        message: Some(message),
    })
}

#[tonic::async_trait]
impl link_server::Link for Service {
    type OpenStream = std::pin::Pin<
        Box<dyn tokio_stream::Stream<Item = Result<v1::ToAgent, Status>> + Send + 'static>,
    >;

    async fn open(
        &self,
        request: Request<Streaming<v1::FromAgent>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let leader = self.0.clone();
        let mut incoming = request.into_inner();
        let hello = match incoming.message().await?.and_then(|first| first.message) {
            Some(from_agent::Message::Hello(hello)) => hello,
            other => return Err(Status::invalid_argument(format!("{other:?}"))),
        };
        let node = hello.node_id.clone();
        leader.reports.send_modify(|all| {
            all.entry(node.clone())
                .or_default()
                .hellos
                .push(hello.clone());
        });
        let (send, stream) = tokio::sync::mpsc::channel(16);
        let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
        let (elsewhere, discard, incarnation) = {
            let mut script = leader.script();
            let next = script.births.len() as u64;
            let incarnation = *script
                .births
                .entry(hello.birth.clone())
                .or_insert(1 + next / 100);
            let discard = script.aborted_births.contains(&hello.birth);
            (script.elsewhere.clone(), discard, incarnation)
        };
        let is_meant = leader.script().rejects_only.is_none_or(|only| only == node);
        let rejection = leader.script().rejects.filter(|_| is_meant).map(|name| {
            to_agent::Message::Refused(v1::LinkRefused {
                name: name.to_owned(),
                recovery: (name == "Recovering").then(v1::RecoveryAck::default),
                ..Default::default()
            })
        });
        let redirect =
            elsewhere.map(|endpoint| to_agent::Message::Leader(v1::LeaderAt { endpoint }));
        if let Some(there) = rejection.or(redirect) {
            // While a cluster is being initialized, its leader sends an origin without a cluster ID.
            let origin = leader.script().rejects.map(|_| v1::Origin::default());
            let message = Some(there);
            send.send(Ok(v1::ToAgent { origin, message }))
                .await
                .unwrap();
            return Ok(Response::new(Box::pin(stream)));
        }
        let feature_level = leader.script().feature_level;
        let returns_marks = leader.script().returns_marks;
        let mark = returns_marks.then(|| leader.reported(&node).mark);
        let welcome = to_agent::Message::Welcome(v1::Welcome {
            rebuild: leader.script().rebuilds,
            feature_level,
            cluster_id: Bytes::copy_from_slice(&CLUSTER.to_be_bytes()),
            incarnation,
            discard,
            mark: mark.unwrap_or(0),
        });
        send.send(out(welcome)).await.unwrap();
        let mut changed = leader.changed.subscribe();
        tokio::spawn(async move {
            let mut response = 0;
            loop {
                changed.mark_unchanged();
                let (epoch, view, directive, elsewhere) = {
                    let script = leader.script();
                    let frozen = script.frozen.contains(node.as_str());
                    let directive = script.directives.get(&node).filter(|_| !frozen).cloned();
                    (
                        if frozen { response } else { script.epoch },
                        script.view.clone(),
                        directive,
                        script.elsewhere.clone(),
                    )
                };
                if let Some(endpoint) = elsewhere {
                    let there = to_agent::Message::Leader(v1::LeaderAt { endpoint });
                    let _gone = send.send(out(there)).await;
                    return;
                }
                if epoch > response {
                    response = epoch;
                    let view = v1::View {
                        retained: leader.retained_by(&node),
                        ..view.unwrap()
                    };
                    let view = to_agent::Message::View(view);
                    if send.send(out(view)).await.is_err() {
                        return;
                    }
                }
                if let Some(directive) = directive {
                    let directive = to_agent::Message::Directive(directive);
                    if send.send(out(directive)).await.is_err() {
                        return;
                    }
                }
                tokio::select! {
                    _ = changed.changed() => {}
                    message = incoming.next() => match message {
                        Some(Ok(message)) => match message.message {
                            Some(from_agent::Message::Report(report)) => leader.take(&node, report),
                            Some(from_agent::Message::Renew(renew)) => {
                                leader.reports.send_modify(|all| {
                                    let reported = all.entry(node.clone()).or_default();
                                    reported.renewals += 1;
                                    reported.mark = reported.mark.max(renew.mark);
                                    reported.slot_loads.extend(renew.slot_load.clone());
                                    if let Some(load) = &renew.load {
                                        reported.load = load.clone();
                                    }
                                });
                                let confirms = leader.script().confirms;
                                let confirmed_seq = if confirms { renew.seq } else { 0 };
                                let ack = v1::RenewAck { seq: renew.seq, confirmed_seq, ..v1::RenewAck::default() };
                                if send.send(out(to_agent::Message::RenewAck(ack))).await.is_err() {
                                    return;
                                }
                            }
                            _ => {}
                        },
                        _ => return,
                    },
                }
            }
        });
        Ok(Response::new(Box::pin(stream)))
    }

    async fn confirm_permit(
        &self,
        request: Request<v1::ConfirmPermitRequest>,
    ) -> Result<Response<v1::ConfirmPermitResponse>, Status> {
        let request = request.into_inner();
        let asked = request.copies.unwrap_or_default();
        let slots = if self.0.script().permits {
            asked.slots
        } else {
            Vec::new()
        };
        self.0.reports.send_modify(|all| {
            all.entry(request.node_id).or_default().permits_asked += 1;
        });
        let mut changed = self.0.changed.subscribe();
        while self.0.script().permits_late {
            let _leads = changed.changed().await;
        }
        Ok(Response::new(v1::ConfirmPermitResponse { slots }))
    }
}

pub fn position(of: Option<v1::Position>) -> Position {
    of.map(Position::from).unwrap_or_default()
}
