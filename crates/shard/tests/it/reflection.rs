//! What a tool without proto files can learn from a node.

use std::future::pending;

use annulus_shard::{Config, Server, Shard, StartError};
use futures::stream;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;
use tonic_reflection::{
    pb::v1::{
        FILE_DESCRIPTOR_SET, ServerReflectionRequest,
        server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    },
    server::Builder,
};

use crate::{
    memory::Memory,
    rig::{RING, Service, cut_off},
};

async fn server() -> (Server, TcpListener) {
    let config = Config::new("a".parse().unwrap());
    let shard = Shard::open(Memory::default(), cut_off(RING, None), config);
    let shard = shard.await.unwrap();
    let handler = std::sync::Arc::new(|_, _| Box::pin(pending()) as _);
    let server = shard.server().add_service(Service(shard, handler));
    (server, TcpListener::bind("127.0.0.1:0").await.unwrap())
}

async fn listed(server: Server, listener: TcpListener) -> Vec<String> {
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(server.serve(listener, pending()));
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(channel);
    let responses = client.server_reflection_info(stream::iter([request])).await;
    let response = responses.unwrap().into_inner().message().await.unwrap();
    let Some(MessageResponse::ListServicesResponse(list)) = response.unwrap().message_response
    else {
        panic!("no list");
    };
    list.service
        .into_iter()
        .map(|service| service.name)
        .collect()
}

#[tokio::test]
async fn a_node_lists_its_services_unless_it_has_reflection_of_its_own() {
    let (plain, listener) = server().await;
    let names = listed(plain.reflect(FILE_DESCRIPTOR_SET), listener).await;
    assert!(names.iter().any(|name| name == "test.Service"), "{names:?}");

    let (with_own, listener) = server().await;
    let own = Builder::configure().with_service_name("own").build_v1();
    let names = listed(with_own.add_service(own.unwrap()), listener).await;
    assert_eq!(names, ["own"]);
}

#[tokio::test]
async fn invalid_descriptors_fail_the_start() {
    let (server, listener) = server().await;
    let served = server.reflect(b"text").serve(listener, pending()).await;
    assert!(matches!(served, Err(StartError::Descriptors(_))));
}
