//! A server's gRPC health status.

use annulus_test_doubles::servers::{Cluster, channel, within};
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_client::HealthClient},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_is_ready_while_it_has_a_leader_and_is_not_shutting_down() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let mut client = HealthClient::new(channel(&cluster.endpoint(1)));
    let asked = client.watch(HealthCheckRequest::default());
    let mut response = within("watch", asked).await.expect("a stream").into_inner();
    let mut next = async || {
        let received = within("a health status", response.message()).await;
        received.ok().flatten().map(|received| received.status())
    };
    let serving = |is| match is {
        true => Some(ServingStatus::Serving.into()),
        false => Some(ServingStatus::NotServing.into()),
    };
    assert_eq!(next().await, serving(false), "it belongs to no cluster");
    cluster.init().await;
    assert_eq!(next().await, serving(true), "it hears a leader");
    cluster.stop(1).await;
    assert_eq!(next().await, serving(false), "it was asked to stop");
}
