//! Tests that the published address accepts connections.
//!
//! A failure is only a warning, because callers may reach a NAT or load-balancer address that this host
//! cannot.

use std::{io, sync::Arc, time::Duration};

use annulus_ring::Endpoint;
use tokio::{
    net::{TcpStream, lookup_host},
    time::{Instant, timeout},
};
use tracing::{info, warn};

use crate::shared::Shared;

/// The pause after a success. It is long because a service may log each empty connection.
const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failure other than a refusal goes unreported. Kubernetes publishes a pod's name only once
/// the pod is ready, and resolvers cache the missing name.
const GRACE: Duration = Duration::from_secs(60);

/// Probes while the service is healthy, and at once after it has restarted.
pub(crate) async fn run(address: Endpoint, shared: Arc<Shared>) {
    let mut inputs = shared.input.subscribe();
    let mut failing_since: Option<Instant> = None;
    loop {
        drop(inputs.wait_for(|input| input.healthy).await);
        let restarts = inputs.borrow().restarts;
        let pause = match connect(&address).await {
            Ok(()) => {
                failing_since = None;
                if shared.probe_error.send_replace(None).is_some() {
                    info!(%address, "the published address accepts connections");
                }
                INTERVAL
            }
            Err(error) => {
                let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
                if is_reported(&error, failing_for) {
                    let text = format!(
                        "cannot connect to the published address {address}: {error}; unless callers can, \
                         make the service listen there or publish another address"
                    );
                    if shared
                        .probe_error
                        .send_replace(Some(text.clone()))
                        .is_none()
                    {
                        warn!("{text}");
                    }
                }
                RETRY_DELAY
            }
        };
        drop(timeout(pause, inputs.wait_for(|input| input.restarts != restarts)).await);
    }
}

fn is_reported(error: &io::Error, failing_for: Duration) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused || failing_for >= GRACE
}

/// Tries each IP address in turn. If all fail, a refusal is preferred to other errors.
async fn connect(address: &Endpoint) -> io::Result<()> {
    let mut failure = io::Error::other("the name has no IP address");
    // A lookup cannot be cancelled, so a timeout would only pile up blocked threads.
    let targets = Vec::from_iter(lookup_host(address.as_str()).await?);
    for target in targets {
        let error = match timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
        if failure.kind() != io::ErrorKind::ConnectionRefused {
            failure = error;
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use annulus_agent::{Health, cache::CacheStore};
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_published_address_that_refuses_connections_is_a_warning_until_it_accepts_them() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let shared = Arc::new(Shared::default());
        shared.input.send_modify(|input| input.healthy = true);
        tokio::spawn(run(Endpoint::new(&address).unwrap(), shared.clone()));
        let mut errors = shared.probe_error.subscribe();
        drop(timeout(INTERVAL, errors.wait_for(Option::is_some)).await);
        assert!(matches!(shared.health(), Health::Warning(text) if text.contains(&address)));

        let _listener = socket.listen(1).unwrap();
        drop(timeout(INTERVAL, errors.wait_for(Option::is_none)).await);
        assert_eq!(shared.health(), Health::Healthy);
    }

    #[test]
    fn a_name_that_does_not_resolve_yet_is_reported_only_after_the_grace_period() {
        let error = io::Error::other("failed to look up the name");
        assert!(!is_reported(&error, GRACE / 2));
        assert!(is_reported(&error, GRACE));
    }
}
