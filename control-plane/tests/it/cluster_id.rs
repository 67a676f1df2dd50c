//! Admin calls that name the cluster they are meant for.

use annulus_proto::grpc;
use annulus_test_doubles::servers::{Cluster, cause, create};
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_refuses_a_call_that_names_another_cluster() {
    let cluster = Cluster::start(1, |_| {}).await;
    let call = async |id: &str| {
        let mut request = Request::new(create("r"));
        let value = id.parse().unwrap();
        request
            .metadata_mut()
            .insert(grpc::CLUSTER_ID_METADATA, value);
        let response = cluster.admin(1).create_ring(request).await;
        response.err().map(|status| cause(&status))
    };
    let refusal = |name: &str, code: Code| Some((name.to_owned(), code));
    let other = "0".repeat(32);
    assert_eq!(
        call(&other).await,
        refusal("NotInitialised", Code::Unavailable)
    );
    let own = cluster.init().await;
    let own = annulus_proto::convert::cluster_id("cluster_id", &own).unwrap();
    assert_eq!(
        call(&other).await,
        refusal("WrongCluster", Code::FailedPrecondition)
    );
    assert_eq!(
        call("abc").await,
        refusal("BadField", Code::InvalidArgument)
    );
    assert_eq!(call(&own.to_string()).await, None);
}
