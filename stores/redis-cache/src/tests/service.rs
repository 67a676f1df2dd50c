//! The probe of the address that is published to clients.

use annulus_ring::Endpoint;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::Redis;
use crate::service::Probe;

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
    let protected = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = protected.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut stream, _) = protected.accept().await.unwrap();
        stream
            .write_all(b"-DENIED protected mode\r\n")
            .await
            .unwrap();
        stream.read_to_end(&mut Vec::new()).await
    });
    assert!(problem(&address).await.unwrap().contains("protected mode"));
}
