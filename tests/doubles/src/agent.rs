//! The stub agent. It has no store and no listener: it keeps a control stream to the leader, sends
//! heartbeats, and reports what its [`Reporter`] or the test tells it to.

use std::time::Duration;

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, from_agent::Message as Out, link_client::LinkClient, to_agent::Message as In},
};
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::servers::{Cluster, DEADLINE, channel, within, work::Work};

/// Decides what an agent reports.
pub trait Reporter: Send + 'static {
    const HEARTBEAT: Duration = Duration::from_millis(200);
    /// Whether [`Heard`] keeps every view and directive.
    const KEEPS_HISTORY: bool = true;

    /// Adopts a view and returns its epoch. May expand a delta in place.
    fn adopt(&mut self, view: &mut v1::View) -> u64;

    fn on_directive(&mut self, directive: &v1::Directive);

    /// The report to send after a view, a directive or [`Self::changed`].
    fn next_report(&mut self) -> Option<v1::Report>;

    fn on_handshake(&mut self) {}

    fn on_heartbeat(&mut self) {}

    /// Resolves when there is more to report without a message from the leader. Must be cancel-safe.
    fn changed(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Whether to open another stream after one has ended.
    fn reconnects(heard: &Heard) -> bool {
        heard.refused.is_none()
    }
}

/// Leaves all reports to the test.
struct Scripted;

impl Reporter for Scripted {
    fn adopt(&mut self, view: &mut v1::View) -> u64 {
        let snapshot = view.snapshot.as_ref().expect("a full view");
        let header = v1::SnapshotHeader::decode(snapshot.sections[0].clone());
        header.expect("a header").epoch
    }

    fn on_directive(&mut self, _: &v1::Directive) {}

    fn next_report(&mut self) -> Option<v1::Report> {
        None
    }

    fn reconnects(heard: &Heard) -> bool {
        heard.welcome.is_none() && heard.refused.is_none()
    }
}

/// What an agent has received so far.
#[derive(Clone, Debug, Default)]
pub struct Heard {
    pub welcome: Option<v1::Welcome>,
    /// Each view with its epoch, in the order received. Deltas are expanded to full views.
    pub views: Vec<(u64, v1::View)>,
    /// How many views arrived as deltas.
    pub deltas: usize,
    pub directives: Vec<v1::Directive>,
    pub refused: Option<v1::LinkRefused>,
    /// The leader addresses that the agent was redirected to, in order.
    pub leaders: Vec<String>,
    pub acks: u64,
    /// The number of the last heartbeat on this stream. `confirmed` is the newest that the leader
    /// confirmed.
    pub renewed: u64,
    pub confirmed: u64,
    /// The load that the agent sends with every heartbeat.
    pub load: Option<v1::Load>,
    pub tasks: Vec<v1::TaskOrder>,
    /// The results that the next heartbeat carries.
    pub task_results: Vec<v1::TaskResult>,
}

/// A report from the test, and the signal that the leader has read it.
type ScriptedReport = (v1::Report, oneshot::Sender<()>);

/// A stub agent, which stops when dropped.
pub struct Agent {
    heard: watch::Sender<Heard>,
    reports: mpsc::UnboundedSender<ScriptedReport>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agent {
    /// Starts an agent that adopts every view and reports every directive as done at once.
    pub async fn start(cluster: &Cluster, hello: v1::Hello) -> Self {
        let leader = cluster.leader().await;
        Self::start_at(cluster.endpoint(leader), hello)
    }

    /// Like [`Self::start`], at the given server.
    pub fn start_at(endpoint: String, hello: v1::Hello) -> Self {
        let work = Work::new(&hello);
        Self::start_with(&[endpoint], hello, work)
    }

    /// Completes a handshake with the leader. The agent then sends only the test's reports, and never
    /// reconnects.
    pub async fn scripted(servers: &[String], hello: v1::Hello) -> Self {
        let agent = Self::start_with(servers, hello, Scripted);
        let heard = agent
            .wait("a handshake", |heard| !Scripted::reconnects(heard))
            .await;
        assert_eq!(heard.refused, None);
        agent
    }

    /// Starts an agent that tries `servers` in turn and follows their redirects.
    pub fn start_with(servers: &[String], hello: v1::Hello, reporter: impl Reporter) -> Self {
        let heard = watch::Sender::new(Heard::default());
        let (reports, scripted) = mpsc::unbounded_channel();
        let stream = ControlStream {
            hello,
            reporter,
            scripted,
            heard: heard.clone(),
        };
        let task = tokio::spawn(stream.run(servers.to_vec()));
        Self {
            heard,
            reports,
            task,
        }
    }

    /// Sends a report and waits until the leader has read it.
    pub async fn send_report(&mut self, report: v1::Report) {
        let is_read = self.try_report(report, DEADLINE).await;
        assert!(is_read, "no response: {:?}", *self.heard.borrow());
    }

    /// Sends a report and returns whether the leader read it within `limit`.
    pub async fn try_report(&mut self, report: v1::Report, limit: Duration) -> bool {
        let (signal, read) = oneshot::channel();
        let is_queued = self.reports.send((report, signal)).is_ok();
        is_queued && matches!(tokio::time::timeout(limit, read).await, Ok(Ok(())))
    }

    /// A slot's ownership term in the newest view.
    pub fn term(&self, slot: u32) -> u64 {
        let heard = self.heard.borrow();
        let (_, view) = heard.views.last().expect("a view has arrived");
        view.reigns[slot as usize]
    }

    /// The incarnation that the leader assigned.
    pub fn incarnation(&self) -> u64 {
        let heard = self.heard.borrow();
        heard.welcome.as_ref().expect("a handshake").incarnation
    }

    pub fn report_load(&self, load: v1::Load) {
        self.heard.send_modify(|heard| heard.load = Some(load));
    }

    pub fn finish_task(&self, result: v1::TaskResult) {
        self.heard
            .send_modify(|heard| heard.task_results.push(result));
    }

    /// Waits until `ready` returns true.
    pub async fn wait(&self, what: &str, ready: impl Fn(&Heard) -> bool) -> Heard {
        let mut heard = self.heard.subscribe();
        let found = within(what, heard.wait_for(|heard| ready(heard))).await;
        found.expect("the agent runs").clone()
    }

    pub async fn welcomed(&self) -> v1::Welcome {
        let heard = self
            .wait("a welcome", |heard| heard.welcome.is_some())
            .await;
        heard.welcome.expect("waited for")
    }

    pub async fn refused(&self) -> v1::LinkRefused {
        let heard = self
            .wait("a refusal", |heard| heard.refused.is_some())
            .await;
        heard.refused.expect("waited for")
    }

    pub async fn sees(&self, epoch: u64) -> Heard {
        self.wait("a view", |heard| {
            heard.views.last().is_some_and(|view| view.0 >= epoch)
        })
        .await
    }
}

struct ControlStream<R> {
    hello: v1::Hello,
    reporter: R,
    scripted: mpsc::UnboundedReceiver<ScriptedReport>,
    heard: watch::Sender<Heard>,
}

impl<R: Reporter> ControlStream<R> {
    async fn run(mut self, mut servers: Vec<String>) {
        loop {
            let leader = self.connect(&servers[0]).await;
            if !R::reconnects(&self.heard.borrow()) {
                return;
            }
            match leader.filter(|leader| !leader.is_empty()) {
                Some(leader) => {
                    servers.retain(|server| *server != leader);
                    servers.insert(0, leader);
                }
                None => {
                    servers.rotate_left(1);
                    tokio::time::sleep(R::HEARTBEAT / 5).await;
                }
            }
        }
    }

    /// Runs one stream to its end. Returns the leader's address if the server redirects to it.
    async fn connect(&mut self, server: &str) -> Option<String> {
        let (sender, outgoing) = mpsc::unbounded_channel();
        let send = |message: Out| {
            let message = Some(message);
            sender.send(v1::FromAgent { message }).ok()
        };
        let report = |reporter: &mut R| match reporter.next_report() {
            Some(report) => send(Out::Report(report)),
            None => Some(()),
        };
        send(Out::Hello(self.hello.clone()))?;
        let mut client =
            LinkClient::new(channel(server)).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let opened = client.open(UnboundedReceiverStream::new(outgoing)).await;
        let mut incoming = opened.ok()?.into_inner();
        let mut heartbeat = tokio::time::interval(R::HEARTBEAT);
        let mut seq = 0_u64;
        // The stream is ordered, so the acknowledgement of a later heartbeat proves that a report was read.
        let mut unread: Option<(u64, oneshot::Sender<()>)> = None;
        self.heard
            .send_modify(|heard| (heard.renewed, heard.confirmed) = (0, 0));
        loop {
            let message = tokio::select! {
                message = incoming.message() => message.ok()??.message?,
                _ = heartbeat.tick() => {
                    seq += 1;
                    let mut task_results = Vec::new();
                    self.heard.send_modify(|heard| {
                        heard.renewed = seq;
                        task_results.append(&mut heard.task_results);
                    });
                    let load = self.heard.borrow().load.clone();
                    send(Out::Renew(v1::Renew { seq, load, task_results, ..Default::default() }))?;
                    self.reporter.on_heartbeat();
                    continue;
                }
                Some((scripted, signal)) = self.scripted.recv() => {
                    send(Out::Report(scripted))?;
                    unread = Some((seq, signal));
                    heartbeat.reset_immediately();
                    continue;
                }
                () = self.reporter.changed() => {
                    report(&mut self.reporter)?;
                    continue;
                }
            };
            match message {
                In::Welcome(welcome) => {
                    self.hello.incarnation = welcome.incarnation;
                    self.reporter.on_handshake();
                    self.heard
                        .send_modify(|heard| heard.welcome = Some(welcome));
                }
                In::View(mut view) => {
                    let is_delta = view.delta.is_some();
                    let epoch = self.reporter.adopt(&mut view);
                    self.hello.adopted_epoch = epoch;
                    report(&mut self.reporter)?;
                    self.heard.send_modify(|heard| {
                        heard
                            .views
                            .extend(R::KEEPS_HISTORY.then_some((epoch, view)));
                        heard.deltas += usize::from(is_delta);
                    });
                }
                In::Directive(directive) => {
                    self.reporter.on_directive(&directive);
                    report(&mut self.reporter)?;
                    let kept = R::KEEPS_HISTORY.then_some(directive);
                    self.heard
                        .send_modify(|heard| heard.directives.extend(kept));
                }
                In::Leader(leader) => {
                    self.heard
                        .send_modify(|heard| heard.leaders.push(leader.endpoint.clone()));
                    return Some(leader.endpoint);
                }
                In::Refused(refused) => {
                    self.heard
                        .send_modify(|heard| heard.refused = Some(refused));
                    return None;
                }
                In::RenewAck(ack) => {
                    if let Some((_, signal)) = unread.take_if(|(before, _)| ack.seq > *before) {
                        // The test may have stopped waiting.
                        let _ = signal.send(());
                    }
                    self.heard.send_modify(|heard| {
                        heard.acks += 1;
                        heard.tasks.extend(&ack.tasks);
                        heard.confirmed = heard.confirmed.max(ack.confirmed_seq);
                    });
                }
            }
        }
    }
}
