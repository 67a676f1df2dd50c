//! The access checks that handlers make, and the TLS status.

use annulus_control_plane::{Config, Server, raft::Dial};
use annulus_proto::v1::{self, admin_client::AdminClient, from_agent, link_client::LinkClient};
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Tls, TlsFiles};
use annulus_test_doubles::servers::{create, hello, until, within};
use futures::{StreamExt as _, stream};
use tonic::{Code, transport::Channel};

pub struct Pki {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl Pki {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
        Self { dir, authority }
    }

    fn issue(&self, identity: &str) -> TlsFiles {
        let issued = self
            .authority
            .issue(&identity.parse().unwrap(), &[], CERT_VALIDITY);
        issued
            .unwrap()
            .write(self.dir.path(), &fastrand::u64(..).to_string())
            .unwrap()
    }

    fn config(&self, id: u64, identity: &str) -> Config {
        let listen = "127.0.0.1:0".parse().unwrap();
        let mut config = Config::new(
            id.try_into().unwrap(),
            listen,
            self.dir.path().join(id.to_string()),
        );
        config.set_tls(self.issue(identity));
        config
    }

    pub fn channel(&self, identity: &str, server: &Server) -> Channel {
        let dial = Dial::tls(Tls::load(self.issue(identity)).unwrap());
        dial.dial(&server.local_addr().to_string()).unwrap()
    }

    /// A cluster with the rings `r` and `other`.
    pub async fn cluster(&self, size: u64) -> Vec<Server> {
        self.cluster_with(size, |_| {}).await
    }

    pub async fn cluster_with(&self, size: u64, configure: impl Fn(&mut Config)) -> Vec<Server> {
        annulus_test_support::cluster_limit::wait_for_turn();
        let mut servers = Vec::new();
        let mut init = v1::InitClusterRequest::default();
        for id in 1..=size {
            let mut config = self.config(id, &format!("server/s{id}"));
            configure(&mut config);
            let server = Server::start(config).await.unwrap();
            let endpoint = server.local_addr().to_string();
            init.servers
                .push(v1::init_cluster_request::Server { id, endpoint });
            servers.push(server);
        }
        let mut admin = AdminClient::new(self.channel("admin/root", &servers[0]));
        admin.init_cluster(init).await.unwrap();
        for ring in ["r", "other"] {
            admin.create_ring(create(ring)).await.unwrap();
        }
        servers
    }
}

#[tokio::test]
async fn a_server_refuses_a_certificate_for_another_role_or_host() {
    let pki = Pki::new();
    let mut elsewhere = pki.config(1, "server/s1");
    elsewhere.advertise = Some("127.0.0.2:7101".parse().unwrap());
    for (config, cause) in [
        (pki.config(1, "node/a"), "wrong role"),
        (elsewhere, "wrong host"),
    ] {
        let error = Server::start(config).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_every_certificate_and_only_the_callers_rings() {
    let pki = Pki::new();
    for server in &pki.cluster(3).await {
        let mut viewer = AdminClient::new(pki.channel("viewer/v?ring=r", server));
        let status = viewer.get_cluster_status(v1::ClusterStatusRequest::default());
        let status = status.await.unwrap().into_inner();
        let list = viewer.list_rings(v1::ListRingsRequest::default());
        for rings in [status.rings, list.await.unwrap().into_inner().rings] {
            let names: Vec<_> = rings.into_iter().map(|status| status.ring).collect();
            assert_eq!(names, ["r"]);
        }
        for peer in status.servers {
            let tls = peer.tls.unwrap();
            assert_eq!(tls.identity, format!("server/s{}", peer.id));
            assert!((1..tls.ca_expires_at_ms).contains(&tls.expires_at_ms));
        }
        assert!(server.metrics().contains("annulus_tls_certificate_expiry"));
    }
}

#[tokio::test]
async fn a_node_acts_only_under_its_own_name_and_ring() {
    let pki = Pki::new();
    let server = &pki.cluster(1).await[0];
    let denied = Some(Code::PermissionDenied);
    for (identity, expected) in [
        ("node/b", denied),
        ("node/a?ring=other", denied),
        ("node/a?ring=r", None),
    ] {
        let mut link = LinkClient::new(pki.channel(identity, server));
        let first = v1::FromAgent {
            message: Some(from_agent::Message::Hello(hello("a"))),
        };
        let opened = link
            .open(stream::iter([first]).chain(stream::pending()))
            .await;
        let reply = within("a reply", opened.unwrap().get_mut().message()).await;
        assert_eq!(reply.err().map(|status| status.code()), expected);
        let permit = link.confirm_permit(v1::ConfirmPermitRequest {
            ring: "r".to_owned(),
            node_id: "a".to_owned(),
            copies: Some(v1::SlotSet {
                session: 1,
                ..Default::default()
            }),
            ..Default::default()
        });
        assert_eq!(permit.await.err().map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn the_control_stream_carries_tls_status_and_revocations() {
    let pki = Pki::new();
    let server = &pki.cluster(1).await[0];
    let admin = AdminClient::new(pki.channel("admin/root", server));
    let revoke = async |identity: &str| {
        let request = v1::IdentityRequest {
            identity: identity.to_owned(),
            ..Default::default()
        };
        admin.clone().revoke_identity(request).await.unwrap();
    };
    let (sender, outbound) = futures::channel::mpsc::unbounded();
    let mut link = LinkClient::new(pki.channel("node/a", server));
    let mut inbound = link.open(outbound).await.unwrap().into_inner();
    let mut revoked_after = async |message| {
        sender
            .unbounded_send(v1::FromAgent {
                message: Some(message),
            })
            .unwrap();
        loop {
            let reply = within("a reply", inbound.message()).await.unwrap().unwrap();
            if let Some(origin) = reply.origin {
                return origin.revocations.unwrap().identities;
            }
        }
    };

    revoke("client/x").await;
    assert_eq!(
        revoked_after(from_agent::Message::Hello(hello("a"))).await,
        ["client/x"]
    );

    revoke("client/y").await;
    let tls = Some(v1::TlsStatus {
        reload_error: Some("bad key\n".to_owned()),
        ..Default::default()
    });
    let renew = from_agent::Message::Renew(v1::Renew {
        seq: 1,
        tls,
        ..Default::default()
    });
    assert_eq!(revoked_after(renew).await, ["client/x", "client/y"]);
    let reported = until("the node's TLS status", || async {
        let request = v1::GetRingRequest {
            ring: "r".to_owned(),
            ..Default::default()
        };
        admin
            .clone()
            .get_ring(request)
            .await
            .ok()?
            .into_inner()
            .nodes
            .pop()?
            .tls
    });
    assert_eq!(reported.await.reload_error(), "bad key");
}
