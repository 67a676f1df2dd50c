//! The rustls configuration of one incoming handshake.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
        client::danger::HandshakeSignatureValid,
        pki_types::{CertificateDer, UnixTime},
        server::{
            NoServerSessionStorage,
            danger::{ClientCertVerified, ClientCertVerifier},
        },
        sign::SingleCertAndKey,
        version::TLS13,
    },
};

use crate::{Identity, certificate::Certificate, credentials::Credentials};

/// Delegates every decision to rustls, and records the name on a rejected certificate for the log.
pub(super) struct Verifier {
    credentials: Arc<Credentials>,
    rejected: OnceLock<Option<Identity>>,
}

impl Verifier {
    pub fn new(credentials: Arc<Credentials>) -> Arc<Self> {
        Arc::new(Self {
            credentials,
            rejected: OnceLock::new(),
        })
    }

    pub fn acceptor(self: &Arc<Self>, http1: bool) -> TlsAcceptor {
        let Credentials { client, key, .. } = &*self.credentials;
        let mut config = ServerConfig::builder_with_provider(client.crypto_provider().clone())
            .with_protocol_versions(&[&TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
        config.alpn_protocols.clone_from(&client.alpn_protocols);
        if http1 {
            config.alpn_protocols.push(b"http/1.1".to_vec());
        }
        // A resumed session would skip certificate verification.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config).into()
    }

    pub fn rejected(&self) -> Option<&Identity> {
        self.rejected.get()?.as_ref()
    }
}

impl ClientCertVerifier for Verifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.credentials
            .client_verifier
            .verify_client_cert(leaf, intermediates, now)
            .inspect_err(|_| {
                self.rejected
                    .get_or_init(|| Certificate::parse(leaf).ok()?.identity().ok());
            })
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.credentials.client_verifier.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.credentials
            .client_verifier
            .verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.credentials
            .client_verifier
            .verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.credentials.client_verifier.supported_verify_schemes()
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}
