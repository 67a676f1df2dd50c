//! Follows the ring for a node that has left it, whose view the leader no longer updates.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use annulus_client::{Client, Config};
use annulus_ring::{ClusterId, Lookup};

/// How long the request that starts the watch waits for its first snapshot.
const FIRST_SNAPSHOT_WAIT: Duration = Duration::from_millis(500);

/// A watch that starts with the first request to forward, so that other nodes open no second stream.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    config: OnceLock<Config>,
    client: OnceLock<Option<Client>>,
}

impl Observer {
    pub(crate) fn configure(&self, config: Config) {
        self.config.get_or_init(|| config);
    }

    /// The newest snapshot from the servers of `cluster`. `None` while they have sent none.
    pub(super) async fn newest(&self, cluster: Option<ClusterId>) -> Option<Arc<Lookup>> {
        let (config, mut is_first) = (self.config.get()?, false);
        let client = self.client.get_or_init(|| {
            is_first = true;
            let mut config = config.clone();
            config.cluster_id = cluster;
            Client::start(config).ok()
        });
        let client = client.as_ref()?;
        if is_first {
            client.ready(FIRST_SNAPSHOT_WAIT).await.ok()?;
        }
        client.current()
    }
}

#[cfg(test)]
mod tests {
    use annulus_client::{
        Dial, Router, RouterConfig,
        grpc::{RingChannel, RouteBy},
        testing::{TestMember, TestRing},
    };
    use annulus_proto::v1::{self, watch_client::WatchClient, watch_server};
    use prost::Message as _;
    use tokio::net::TcpListener;
    use tonic::{
        Request, Response, Status,
        transport::{Server, server::TcpIncoming},
    };

    use crate::guard::{EpochGuard, Intent, NodeView, grpc::Guarded};

    struct Accepts;

    #[tonic::async_trait]
    impl watch_server::Watch for Accepts {
        type WatchStream = futures::stream::Empty<Result<v1::WatchEvent, Status>>;

        async fn watch(
            &self,
            _: Request<v1::WatchRequest>,
        ) -> Result<Response<Self::WatchStream>, Status> {
            Ok(Response::new(futures::stream::empty()))
        }

        async fn report_applied(
            &self,
            _: Request<v1::ReportAppliedRequest>,
        ) -> Result<Response<v1::ReportAppliedResponse>, Status> {
            Ok(Response::new(v1::ReportAppliedResponse::default()))
        }
    }

    #[tokio::test]
    async fn a_drained_node_forwards_by_its_last_view_and_then_by_newer_snapshots() {
        for moves_again in [false, true] {
            let drained = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let owner = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let member = |name, listener: &TcpListener| {
                TestMember::new(name).endpoint(listener.local_addr().unwrap())
            };
            let outdated = TestRing::new([member("a", &drained)]).client();
            let ring = TestRing::new([member("a", &drained)]);
            ring.join(if moves_again {
                "b".into()
            } else {
                member("b", &owner)
            });
            ring.remove("a");
            let mut view = NodeView::unknown(outdated.ring().clone(), "a".parse().unwrap());
            view.lookup = ring.client().current();
            let guard = EpochGuard::detached(view);

            let dir = tempfile::tempdir().unwrap();
            if moves_again {
                ring.join(member("c", &owner));
                ring.remove("b");
                let file = dir.path().join("newest");
                std::fs::write(
                    &file,
                    ring.client().snapshot().unwrap().bytes().encode_to_vec(),
                )
                .unwrap();
                let watch = annulus_client::Client::builder(outdated.ring()).file(file);
                guard.observer().configure(watch.build().unwrap());
            }
            let service = || watch_server::WatchServer::new(Accepts);
            let guarded =
                Guarded::new(service(), guard, |_| Intent::Write).forwarding(Dial::default());
            tokio::spawn(
                Server::builder().serve_with_incoming(guarded, TcpIncoming::from(drained)),
            );
            tokio::spawn(
                Server::builder().serve_with_incoming(service(), TcpIncoming::from(owner)),
            );

            let mut request = Request::new(v1::ReportAppliedRequest::default());
            request.extensions_mut().insert(RouteBy::owner_of("key"));
            let router = Router::new(outdated, RouterConfig::default());
            WatchClient::new(RingChannel::new(router.clone()))
                .report_applied(request)
                .await
                .unwrap();
            assert_eq!(router.stats().tries, 1);
        }
    }
}
