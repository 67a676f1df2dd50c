//! An agent on a program's own server does not serve other hosts without TLS.

use std::sync::Arc;

use annulus_agent::{Agent, AgentConfig};
use annulus_ring::Weight;
use tonic::{Code, Status, body::Body, transport::server::TcpConnectInfo};
use tower::ServiceExt as _;

use crate::memory::MemoryStore;

/// Reserved for documentation. No test connects to it.
const OPEN: &str = "192.0.2.1:7000";
const LOOPBACK: &str = "127.0.0.1:7000";

/// Also returns the listener that stands in for the servers.
fn config(dir: &tempfile::TempDir, endpoint: &str) -> (AgentConfig, std::net::TcpListener) {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let control = silent.local_addr().unwrap().to_string();
    let config = AgentConfig::new(
        dir.path().to_owned(),
        "r".parse().unwrap(),
        "a".parse().unwrap(),
        endpoint.parse().unwrap(),
        "z".parse().unwrap(),
        Weight::new(1).unwrap(),
        vec![control.parse().unwrap()],
    );
    (config, silent)
}

#[tokio::test]
async fn an_agent_with_an_open_endpoint_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let (config, _servers) = config(&dir, OPEN);
    let error = Agent::start(config, Arc::new(MemoryStore::default())).unwrap_err();
    assert!(error.to_string().contains("`insecure`"), "{error}");
}

#[tokio::test]
async fn the_peer_service_refuses_plaintext_off_loopback_unless_the_program_opts_in() {
    for (address, insecure, is_refused) in [
        (OPEN, false, true),
        (OPEN, true, false),
        (LOOPBACK, false, false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (mut config, _servers) = config(&dir, LOOPBACK);
        config.insecure = insecure;
        let agent = Agent::start(config, Arc::new(MemoryStore::default())).unwrap();
        let mut request = http::Request::new(Body::empty());
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: address.parse().ok(),
            remote_addr: None,
        });
        let response = agent.peer_service().oneshot(request).await.unwrap();
        let code = Status::from_header_map(response.headers()).map(|status| status.code());
        let was_refused = code == Some(Code::PermissionDenied);
        assert_eq!(was_refused, is_refused, "{address}, {insecure}");
        agent.shutdown().await;
    }
}
