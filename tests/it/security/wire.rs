//! Makes TLS connections and gRPC calls directly, without the client library.

use std::{io, sync::Arc};

use annulus_security::{
    TlsFiles,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    },
    tokio_rustls::{TlsConnector, client::TlsStream},
};
use annulus_tests::cluster::STARTUP_TIMEOUT;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};
use tonic::{Code, Status, body::Body, transport::Channel};
use tower::ServiceExt as _;

pub const HEALTH: &str = "/grpc.health.v1.Health/Check";

pub fn certificate(files: &TlsFiles) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(&files.cert).expect("a certificate")
}

async fn handshake(
    files: &TlsFiles,
    endpoint: &str,
    anonymous: bool,
    protocol: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_file_iter(&files.ca)
            .expect("a CA")
            .flatten(),
    );
    #[allow(deprecated, reason = "the provider that Annulus uses")]
    let builder = ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("TLS 1.3")
        .with_root_certificates(roots);
    let mut config = if anonymous {
        builder.with_no_client_auth()
    } else {
        let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
        builder
            .with_client_auth_cert(vec![certificate(files)], key)
            .expect("a matching key")
    };
    config.alpn_protocols = vec![protocol.into()];
    let socket = TcpStream::connect(endpoint).await?;
    socket.set_nodelay(true)?;
    let host = socket.peer_addr()?.ip().into();
    TlsConnector::from(Arc::new(config))
        .connect(host, socket)
        .await
}

pub async fn connect(files: &TlsFiles, endpoint: &str) -> io::Result<TlsStream<TcpStream>> {
    handshake(files, endpoint, false, "h2").await
}

pub async fn connect_http1(files: &TlsFiles, endpoint: &str) -> io::Result<TlsStream<TcpStream>> {
    handshake(files, endpoint, false, "http/1.1").await
}

/// A channel that trusts the CA in `files` and presents no certificate.
pub fn without_certificate(files: &TlsFiles, endpoint: &str) -> Channel {
    let address = Channel::from_shared(format!("http://{endpoint}")).expect("an address");
    let (files, endpoint) = (files.clone(), endpoint.to_owned());
    address.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (files, endpoint) = (files.clone(), endpoint.clone());
        async move {
            handshake(&files, &endpoint, true, "h2")
                .await
                .map(TokioIo::new)
        }
    }))
}

/// Adds the gRPC message prefix.
pub fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Sends one encoded message, waits for the first response, and returns the rest of the stream.
/// A transport failure is `UNAVAILABLE`.
pub async fn call(channel: &Channel, path: &str, message: &[u8]) -> Result<Body, Status> {
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Full::new(Bytes::from(framed(message)))))
        .expect("a request");
    let response = timeout(STARTUP_TIMEOUT, channel.clone().oneshot(request))
        .await
        .expect(path);
    let response = response.map_err(|error| Status::unavailable(format!("{error:?}")))?;
    let (head, mut body) = response.into_parts();
    let mut status = Status::from_header_map(&head.headers);
    if status.is_none() {
        let frame = timeout(STARTUP_TIMEOUT, body.frame())
            .await
            .expect(path)
            .expect("a status")?;
        status = frame.trailers_ref().and_then(Status::from_header_map);
    }
    status
        .filter(|status| status.code() != Code::Ok)
        .map_or(Ok(body), Err)
}

/// The stable name of an error, or an empty string.
pub fn reason(status: &Status) -> String {
    annulus_proto::grpc::cause(status).unwrap_or_default().name
}
