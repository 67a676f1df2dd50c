//! Opens a control stream: sends the `Hello`, checks the server's cluster and persists its response.

use annulus_proto::{
    MAX_MESSAGE_BYTES, convert,
    v1::{self, from_agent, link_client::LinkClient, to_agent},
};
use annulus_ring::{Endpoint, FeatureLevel, Incarnation, copies::Held};
use annulus_security::Expect;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming, metadata::MetadataValue};
use tracing::info;

use super::{
    ControlStream,
    end::{End, StreamError},
    send,
};
use crate::{
    context::Leader,
    control::{
        adopt::{Order, StepError},
        problem, revocations, tls,
        wire::WireError,
        witness,
    },
    guard::window::Moment,
    types::simulated,
};

/// The server's response to the `Hello`.
enum First {
    Welcome(v1::Welcome),
    End(End),
}

impl ControlStream {
    /// Opens one control stream and runs it until it ends.
    pub(super) async fn run_stream(
        &mut self,
        endpoint: &Endpoint,
        welcomed: &mut bool,
    ) -> Result<End, StreamError> {
        let silence = self.shared.config.silence;
        let dial = self.shared.config.dial.clone().expecting(Expect::Server);
        let channel = dial.snapshot_channel(endpoint)?;
        let (out, outgoing) = mpsc::channel(16);
        let vouches = self.shared.vouch_count();
        let hello = from_agent::Message::Hello(self.hello().await?);
        let hello_sent = Moment::now();
        send(&out, hello).await?;
        let mut client = LinkClient::new(channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        request
            .metadata_mut()
            .insert("annulus-probes", MetadataValue::from_static("1"));
        let open = timeout(silence, client.open(request)).await;
        let mut incoming = open
            .map_err(|_| StreamError::Silence(silence))??
            .into_inner();
        match self.first(&mut incoming).await? {
            First::Welcome(welcome) => {
                if self.welcome(welcome).await? {
                    return Ok(End::Again);
                }
            }
            First::End(end) => {
                if matches!(&end, End::Recovering { ack, outdated: false, .. } if ack.renewed) {
                    self.shared.guard.renewed(hello_sent);
                }
                return Ok(end);
            }
        }
        *welcomed = true;
        // Renew the safety window, because a majority confirmed the leader after it read the `Hello`.
        self.shared.guard.renewed(hello_sent);
        info!(%endpoint, epoch = %self.shared.guard.view().epoch(), "connected to the leader");
        self.shared.metrics.linked.set(1);
        self.shared.leader.send_replace(Some(Leader {
            endpoint: endpoint.clone(),
            channel,
        }));
        if self.shared.vouch_count() != vouches {
            // This stream's first directive could predate the vouch, and would settle it wrongly.
            return Ok(End::Again);
        }
        self.shared.status.send_modify(|status| {
            status.linked_to = Some(endpoint.clone());
            status.refused = None;
        });
        self.report(&out, true).await?;
        self.exchange(&out, &mut incoming).await
    }

    async fn hello(&mut self) -> Result<v1::Hello, StreamError> {
        let known = self.shared.identity.get();
        let config = &self.shared.config;
        let holdings = self.shared.store.call(|store| store.holdings()).await;
        let held = Held::from(holdings.map_err(StepError::from)?);
        // The first report must list the retained replicas, because an omitted one counts as deleted.
        self.shared.board.retained(held.retained.clone());
        let hello = convert::Hello {
            ring: config.ring.clone(),
            node_id: config.node_id.clone(),
            birth: known.birth,
            incarnation: known.incarnation,
            boot: self.boot,
            endpoint: config.endpoint.clone(),
            zone: config.zone.clone(),
            weight: config.weight,
            empty: !known.held && held.nothing(),
            adopted_epoch: known.adopted,
            takes_deltas: true,
        };
        let horizon = self.inbox.horizon();
        let sessions = held.sessions().into_iter().chain(held.retained.into_keys());
        let lineage = v1::Lineage {
            history: self.servers.history(known.cluster_id),
            last_wave: known
                .seals
                .into_keys()
                .chain(horizon)
                .fold(known.waves_over, u64::max),
            revocations: config.dial.revocations().borrow().clone(),
            last_session: sessions.max().map_or(0, |session| session.0),
            ..self.inbox.lineage(std::mem::take(&mut self.send_view))
        };
        let service = self.shared.store.inner().service();
        let load = self.shared.telemetry.sample.borrow().load.clone();
        Ok(v1::Hello {
            load: Some(load),
            lineage: Some(lineage),
            service: service.map(String::from).unwrap_or_default(),
            supports_exclusive: self.shared.store.inner().supports_exclusive(),
            runs_tasks: true,
            keeps_on_restart: self.shared.store.inner().keeps_on_restart(),
            problem: problem::current(&self.shared, &self.revocations),
            tls: tls::status(&config.dial, &self.gate),
            ..hello.into()
        })
    }

    /// Rejects a server of another cluster, and learns the server list from a current one. Returns
    /// whether the server predates a restore that this node has seen.
    pub(super) async fn check_origin(
        &mut self,
        origin: Option<&v1::Origin>,
    ) -> Result<bool, StreamError> {
        let own = self.shared.identity.get().cluster_id;
        let history = self.servers.history(own);
        let Some((origin, found)) =
            origin.and_then(|origin| Some((origin, origin.cluster_id.as_ref()?)))
        else {
            return Ok(history > 0);
        };
        let found = convert::cluster_id("origin.cluster_id", found).map_err(WireError::from)?;
        if let Some(expected) = own.filter(|own| *own != found) {
            return Err(StreamError::Cluster { found, expected });
        }
        let outdated = origin.history.max(origin.generation) < history;
        if !outdated {
            revocations::learn(&self.shared.config.dial, &self.revocations, found, origin);
            self.servers.learn(found, origin).await;
        }
        Ok(outdated)
    }

    async fn first(&mut self, incoming: &mut Streaming<v1::ToAgent>) -> Result<First, StreamError> {
        let silence = self.shared.config.silence;
        let deadline = Instant::now() + silence;
        loop {
            let message = tokio::time::timeout_at(deadline, incoming.message()).await;
            let message = message.map_err(|_| StreamError::Silence(silence))??;
            let v1::ToAgent { message, origin } = message.ok_or(StreamError::Ended)?;
            let outdated = self.check_origin(origin.as_ref()).await?;
            // Above feature level 1, every server of this cluster identifies itself.
            let anonymous =
                origin.is_none() && self.shared.identity.get().format > FeatureLevel::FIRST.0;
            match message {
                Some(to_agent::Message::Refused(v1::LinkRefused {
                    message,
                    recovery: Some(ack),
                    ..
                })) => {
                    return Ok(First::End(End::Recovering {
                        message,
                        ack,
                        outdated,
                    }));
                }
                Some(to_agent::Message::Refused(_)) if outdated || anonymous => {
                    return Err(StreamError::Outdated);
                }
                Some(to_agent::Message::Welcome(_)) if outdated => {
                    return Err(StreamError::Outdated);
                }
                Some(to_agent::Message::Welcome(welcome)) => return Ok(First::Welcome(welcome)),
                Some(to_agent::Message::Leader(leader)) => {
                    return Ok(First::End(End::leader_at(&leader)));
                }
                Some(to_agent::Message::Refused(refused)) => {
                    return Ok(First::End(End::refused(refused)));
                }
                // Ignore other messages until the handshake has established the incarnation.
                Some(_) | None => {}
            }
        }
    }

    /// Persists the leader's handshake response. Returns whether the data was discarded, which requires
    /// a new handshake.
    async fn welcome(&mut self, welcome: v1::Welcome) -> Result<bool, StreamError> {
        let found =
            convert::cluster_id("cluster_id", &welcome.cluster_id).map_err(WireError::from)?;
        let known = self.shared.identity.get();
        if let Some(expected) = known.cluster_id.filter(|expected| *expected != found) {
            return Err(StreamError::Cluster { found, expected });
        }
        if welcome.discard {
            self.shared.forbid_resume();
            let (answer, done) = oneshot::channel();
            self.order(Order::Discard(answer)).await?;
            done.await.map_err(|_| StreamError::Stopping)??;
            return Ok(true);
        }
        witness::leader::note_leaders_mark(&self.shared, welcome.mark);
        let incarnation = Incarnation(welcome.incarnation);
        let registers = known.incarnation != incarnation || known.cluster_id.is_none();
        let format = known.format.max(welcome.feature_level);
        if welcome.rebuild {
            witness::record_as_empty(&self.shared)
                .await
                .map_err(StreamError::Rebuild)?;
        }
        if registers || format > known.format {
            let shared = self.shared.clone();
            let synced = simulated::blocking(move || {
                shared.identity.update(|known| {
                    known.incarnation = incarnation;
                    known.cluster_id = Some(found);
                    known.format = format;
                    // Otherwise the member's slots would be bootstrapped as empty.
                    known.held |= welcome.rebuild;
                })
            });
            synced
                .await
                .map_err(StepError::from)?
                .map_err(StepError::from)?;
        }
        self.shared.guard.raise_feature_level(FeatureLevel(format));
        self.shared
            .guard
            .follow_level(FeatureLevel(welcome.feature_level));
        if format > known.format {
            info!(
                level = format,
                "recorded the cluster's feature level; older versions now refuse this directory"
            );
        }
        if registers {
            self.shared
                .status
                .send_modify(|status| status.incarnation = incarnation);
            info!(%incarnation, cluster = %found, "registered");
            self.order(Order::Welcomed).await?;
        }
        Ok(false)
    }
}
