//! A fake agent without a store. It speaks the agent protocol and sends any report that a test gives it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, from_agent, link_client::LinkClient, to_agent},
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::{cluster::STARTUP_TIMEOUT, wait::until};

/// A control stream to the leader with no data node behind it.
#[derive(Debug)]
pub struct FakeAgent {
    to_leader: mpsc::Sender<v1::FromAgent>,
    heard: watch::Receiver<Heard>,
    /// The sequence number of the heartbeat that follows the latest report.
    heartbeat_seq: Arc<AtomicU64>,
    /// The heartbeat task, which is aborted on drop.
    _renewals: tokio::task::JoinSet<()>,
    /// The incarnation that the leader assigned.
    pub incarnation: u64,
}

#[derive(Clone, Debug, Default)]
struct Heard {
    welcome: Option<v1::Welcome>,
    leader: Option<v1::LeaderAt>,
    refused: Option<v1::LinkRefused>,
    view: Option<v1::View>,
    renewed: u64,
    ended: bool,
}

/// The identity that a fake agent presents in its handshake.
#[derive(Clone, Debug)]
pub struct AgentIdentity {
    /// The ring to register with.
    pub ring: String,
    /// The node's name.
    pub node: String,
    /// The node's zone.
    pub zone: String,
    /// The advertised address.
    pub endpoint: String,
    /// The node's weight.
    pub weight: u32,
}

impl AgentIdentity {
    fn hello(&self) -> v1::Hello {
        v1::Hello {
            ring: self.ring.clone(),
            node_id: self.node.clone(),
            birth: fastrand::u128(..).to_be_bytes().to_vec().into(),
            incarnation: 0,
            boot: fastrand::u128(..).to_be_bytes().to_vec().into(),
            endpoint: self.endpoint.clone(),
            zone: self.zone.clone(),
            weight: self.weight,
            empty: true,
            adopted_epoch: 0,
            takes_deltas: false,
            build: Some(v1::Build::current()),
            ..Default::default()
        }
    }
}

/// Sends heartbeats to keep the control stream open. The leader acknowledges only the newest heartbeat,
/// so each one repeats the sequence number that the test may be waiting for.
async fn renew(to_leader: mpsc::Sender<v1::FromAgent>, heartbeat_seq: Arc<AtomicU64>) {
    let renewal = || {
        let seq = heartbeat_seq.load(Ordering::SeqCst);
        from_agent(from_agent::Message::Renew(v1::Renew {
            seq,
            ..Default::default()
        }))
    };
    while to_leader.send(renewal()).await.is_ok() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl FakeAgent {
    /// Finds the leader among `servers` and completes the handshake with it.
    ///
    /// # Errors
    /// The leader's rejection of the handshake.
    pub async fn connect(
        servers: &[String],
        claim: &AgentIdentity,
    ) -> Result<Self, v1::LinkRefused> {
        let hello = claim.hello();
        until(
            STARTUP_TIMEOUT,
            format!("the leader to answer the Hello of {}", claim.node),
            || async {
                let mut trouble = String::new();
                for server in servers {
                    match Self::hello(server, hello.clone()).await {
                        Ok(Ok(agent)) => return Ok(Ok(agent)),
                        Ok(Err(refused)) => return Ok(Err(refused)),
                        Err(error) => trouble = format!("{server}: {error}"),
                    }
                }
                Err(trouble)
            },
        )
        .await
    }

    async fn hello(
        server: &str,
        hello: v1::Hello,
    ) -> Result<Result<Self, v1::LinkRefused>, String> {
        let channel = Endpoint::from_shared(format!("http://{server}")).expect("an address");
        let channel = channel
            .connect_timeout(Duration::from_secs(2))
            .connect_lazy();
        let mut link = LinkClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let (to_leader, from_us) = mpsc::channel(64);
        let first = from_agent(from_agent::Message::Hello(hello));
        to_leader.try_send(first).expect("the channel is empty");
        let stream = link.open(ReceiverStream::new(from_us)).await;
        let mut stream = stream.map_err(|status| status.to_string())?.into_inner();
        let (say, mut heard) = watch::channel(Heard::default());
        tokio::spawn(async move {
            while let Ok(Some(message)) = stream.message().await {
                say.send_modify(|heard| match message.message {
                    Some(to_agent::Message::Welcome(welcome)) => heard.welcome = Some(welcome),
                    Some(to_agent::Message::Leader(leader)) => heard.leader = Some(leader),
                    Some(to_agent::Message::Refused(refused)) => heard.refused = Some(refused),
                    Some(to_agent::Message::RenewAck(ack)) => {
                        heard.renewed = heard.renewed.max(ack.seq);
                    }
                    Some(to_agent::Message::View(view)) => heard.view = Some(view),
                    Some(to_agent::Message::Directive(_)) | None => {}
                });
            }
            say.send_modify(|heard| heard.ended = true);
        });
        let answered = |heard: &Heard| {
            heard.welcome.is_some()
                || heard.leader.is_some()
                || heard.refused.is_some()
                || heard.ended
        };
        let answer = match tokio::time::timeout(STARTUP_TIMEOUT, heard.wait_for(answered)).await {
            Ok(Ok(answer)) => answer.clone(),
            Ok(Err(_)) | Err(_) => return Err("no answer".to_owned()),
        };
        if let Some(refused) = answer.refused {
            return Ok(Err(refused));
        }
        let welcome = answer
            .welcome
            .ok_or_else(|| format!("not the leader: {:?}", answer.leader))?;
        let mut renewals = tokio::task::JoinSet::new();
        let heartbeat_seq = Arc::default();
        renewals.spawn(renew(to_leader.clone(), Arc::clone(&heartbeat_seq)));
        Ok(Ok(Self {
            to_leader,
            heard,
            heartbeat_seq,
            _renewals: renewals,
            incarnation: welcome.incarnation,
        }))
    }

    /// Sends a report and waits until the leader has read it.
    ///
    /// # Panics
    /// If the control stream closes or the leader does not respond.
    pub async fn send_report(&mut self, report: v1::Report) {
        let heard = self.try_report(report, STARTUP_TIMEOUT).await;
        assert!(heard, "no answer: {:?}", *self.heard.borrow());
    }

    /// Sends a report and returns whether the leader read it within `limit`. The stream is ordered, so
    /// the acknowledgement of a later heartbeat proves that it did.
    pub async fn try_report(&mut self, report: v1::Report, limit: Duration) -> bool {
        if !self.send(from_agent::Message::Report(report)).await {
            return false;
        }
        // Increment only after the report is queued, because background heartbeats repeat this number.
        let seq = self.heartbeat_seq.fetch_add(1, Ordering::SeqCst) + 1;
        if !self
            .send(from_agent::Message::Renew(v1::Renew {
                seq,
                ..Default::default()
            }))
            .await
        {
            return false;
        }
        let renewed = self
            .heard
            .wait_for(|heard| heard.renewed >= seq || heard.ended);
        match tokio::time::timeout(limit, renewed).await {
            Ok(Ok(heard)) => heard.renewed >= seq,
            Ok(Err(_)) | Err(_) => false,
        }
    }

    /// Returns a slot's ownership term in the newest view received.
    ///
    /// # Panics
    /// If no view has arrived yet.
    #[must_use]
    pub fn reign(&self, slot: u32) -> u64 {
        let heard = self.heard.borrow();
        let view = heard.view.as_ref().expect("a view was waited for");
        view.reigns[slot as usize]
    }

    /// Sends a message. Returns `false` if the control stream has closed.
    async fn send(&self, message: from_agent::Message) -> bool {
        self.to_leader.send(from_agent(message)).await.is_ok()
    }
}

fn from_agent(message: from_agent::Message) -> v1::FromAgent {
    v1::FromAgent {
        message: Some(message),
    }
}
