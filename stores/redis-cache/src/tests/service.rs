//! The probe of the address that is published to clients.

use annulus_agent::{Health, RangeStore as _};
use annulus_ring::Endpoint;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::{
    Redis,
    node::{A, Node},
    wait_for,
};
use crate::service::{self, Probe};

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_service_address_must_lead_to_the_nodes_own_server() {
    let (own, mut other) = (Redis::start(), Redis::start());
    let probe = |address: &str| Probe::new(Endpoint::new(address).unwrap(), &own.server());
    let problem = async |address: &str| {
        let problem = probe(address)
            .unwrap()
            .problem(Some(own.info("run_id")))
            .await;
        problem.inspect(|problem| assert!(problem.contains(address), "{problem}"))
    };
    assert!(probe(&own.address).is_none());
    assert_eq!(
        problem(&own.address.replace("127.0.0.1", "localhost")).await,
        None
    );
    assert!(
        problem(&other.address)
            .await
            .unwrap()
            .contains("another Redis server")
    );
    other.run("CONFIG SET requirepass secret");
    assert_eq!(problem(&other.address).await, None);
    other.kill();
    assert!(
        problem(&other.address)
            .await
            .unwrap()
            .contains("does not accept")
    );

    // Protected mode admits loopback clients, so a listener stands in for it.
    for (reply, expected) in [
        ("-DENIED protected mode\r\n", "protected mode"),
        ("HTTP/1.1 400\r\n", "Redis protocol"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(reply.as_bytes()).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await
        });
        assert!(problem(&address).await.unwrap().contains(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs redis-server"]
async fn a_server_that_refuses_only_new_connections_is_a_warning() {
    let a = Node::start(A);
    a.store.check().unwrap();
    a.redis.run("CONFIG SET maxclients 1");
    tokio::spawn(service::watch(a.store.clone(), None));
    wait_for("the warning", || {
        a.store.check().unwrap();
        matches!(a.store.health(), Health::Warning(text) if text.contains("new connection"))
    });
}
