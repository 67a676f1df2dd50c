//! TLS on the agent's listener and toward Redis.

use annulus_client::{Channels, Dial};
use annulus_proto::v1::{IdentifyRequest, peer_client::PeerClient};
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};
use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Tls};

use super::Redis;
use crate::{CopyLimits, RedisNode, RedisNodeConfig, RedisTls, server::Server};

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_secure_agent_serves_only_callers_with_a_certificate() {
    let (redis, dir) = (Redis::start(), tempfile::tempdir().unwrap());
    let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
    let issued = authority.issue(&"node/n1".parse().unwrap(), &[], CERT_VALIDITY);
    let tls = Tls::load(issued.unwrap().write(dir.path(), "n1").unwrap()).unwrap();
    let control = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = RedisNodeConfig {
        dir: dir.path().join("data"),
        ring: RingName::new("cache").unwrap(),
        node_id: NodeId::new("n1").unwrap(),
        zone: Zone::new("z").unwrap(),
        weight: Weight::new(100).unwrap(),
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: None,
        server: redis.address.clone(),
        control: vec![Endpoint::new(control.local_addr().unwrap().to_string()).unwrap()],
        copy_limits: CopyLimits::default(),
    };
    let node = RedisNode::start(
        config,
        crate::RedisNodeOptions {
            tls: Some(tls.clone()),
            ..Default::default()
        },
    );
    let node = node.await.unwrap();
    let endpoint = Endpoint::new(node.local_addr().to_string()).unwrap();
    let identify = async |tls: Option<Tls>| {
        let channel = Channels::new(Dial::from(tls)).to(&endpoint).unwrap();
        PeerClient::new(channel).identify(IdentifyRequest {}).await
    };
    assert_eq!(identify(Some(tls)).await.unwrap().get_ref().node_id, "n1");
    let refused = identify(None).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    node.shutdown().await;
}

#[test]
#[ignore = "needs redis-server"]
fn rediss_verifies_the_server_and_presents_a_certificate() {
    let (redis, port) = (Redis::start(), super::free_port());
    let authority = Authority::create(redis.dir.path(), CA_VALIDITY).unwrap();
    let hosts = ["127.0.0.1".to_owned()];
    let issued = authority.issue(&"node/n1".parse().unwrap(), &hosts, CERT_VALIDITY);
    let files = issued.unwrap().write(redis.dir.path(), "n1").unwrap();
    redis.run("CONFIG SET tls-ca-cert-file ca.crt tls-cert-file n1.crt tls-key-file n1.key");
    redis.run(&format!("CONFIG SET tls-port {port}"));
    let connect = |ca, identity| {
        Server::new(
            &format!("rediss://127.0.0.1:{port}"),
            &RedisTls {
                ca,
                identity,
                insecure_secrets: false,
            },
        )?
        .inspect()
    };
    let (ca, identity) = (Some(files.ca), Some((files.cert, files.key)));
    connect(ca.clone(), identity.clone()).unwrap();
    assert!(connect(None, identity.clone()).is_err());
    assert!(connect(ca.clone(), None).is_err());
    assert!(
        Server::new(
            &redis.address,
            &RedisTls {
                ca,
                identity,
                insecure_secrets: false
            }
        )
        .is_err(),
        "certificates need rediss://"
    );
}

#[test]
#[ignore = "needs redis-server"]
fn rediss_uses_renewed_certificates_and_survives_half_written_ones() {
    let (redis, port) = (Redis::start(), super::free_port());
    let issue = || {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), CA_VALIDITY).unwrap();
        let hosts = ["127.0.0.1".to_owned()];
        let issued = authority.issue(&"node/n1".parse().unwrap(), &hosts, CERT_VALIDITY);
        issued.unwrap().write(dir.path(), "n1").unwrap();
        for name in ["ca.crt", "n1.crt", "n1.key"] {
            std::fs::copy(dir.path().join(name), redis.dir.path().join(name)).unwrap();
        }
    };
    let file = |name| redis.dir.path().join(name);
    issue();
    let tls = RedisTls {
        ca: Some(file("ca.crt")),
        identity: Some((file("n1.crt"), file("n1.key"))),
        insecure_secrets: false,
    };
    let server = Server::new(&format!("rediss://127.0.0.1:{port}"), &tls).unwrap();
    issue();
    redis.run("CONFIG SET tls-ca-cert-file ca.crt tls-cert-file n1.crt tls-key-file n1.key");
    redis.run(&format!("CONFIG SET tls-port {port}"));
    server.inspect().unwrap();
    std::fs::write(file("n1.key"), "").unwrap();
    server.reconnect();
    server.inspect().unwrap();
}
