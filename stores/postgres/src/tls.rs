//! TLS for connections to PostgreSQL.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::Deserialize;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};

use crate::Error;

/// The `[tls]` section of a tables file. Its PEM files are read at each connection.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// Whether to encrypt, and whether to verify the server.
    pub mode: TlsMode,
    /// The CAs that [`TlsMode::VerifyFull`] trusts. The default is the system's.
    pub ca: Option<PathBuf>,
    /// A client certificate.
    pub cert: Option<PathBuf>,
    /// The client certificate's private key.
    pub key: Option<PathBuf>,
}

/// The supported values of libpq's `sslmode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TlsMode {
    /// Never encrypts.
    Disable,
    /// Encrypts if the server allows it, and accepts any certificate. Unless a tables file names this mode, it sends
    /// no password to another host.
    #[default]
    Prefer,
    /// Always encrypts, and accepts any certificate.
    Require,
    /// Always encrypts, and verifies the certificate's issuer and host name.
    VerifyFull,
}

impl Tls {
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        if self.cert.is_some() != self.key.is_some() {
            Err("[tls] needs both `cert` and `key`, or neither")
        } else if self.ca.is_some() && self.mode != TlsMode::VerifyFull {
            Err(
                "[tls] has a `ca`, but its mode verifies nothing: set mode = \"verify-full\" or \"verify-ca\"",
            )
        } else if self.cert.is_some() && self.mode == TlsMode::Disable {
            Err("[tls] has a `cert`, but its mode is \"disable\"")
        } else {
            Ok(())
        }
    }

    pub(crate) fn ssl_mode(&self) -> SslMode {
        match self.mode {
            TlsMode::Disable => SslMode::Disable,
            TlsMode::Prefer => SslMode::Prefer,
            TlsMode::Require | TlsMode::VerifyFull => SslMode::Require,
        }
    }

    /// Without `verifies_host`, [`TlsMode::VerifyFull`] checks only the issuer.
    pub(crate) fn connector(&self, verifies_host: bool) -> Result<MakeRustlsConnect, Error> {
        #[allow(deprecated, reason = "ring is a much smaller build than aws-lc")]
        let provider = Arc::new(crypto::ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions");
        let roots = (self.mode == TlsMode::VerifyFull).then(|| self.roots());
        let builder = match roots.transpose()? {
            Some(roots) if verifies_host => builder.with_root_certificates(roots),
            roots => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyHost(algorithms, roots))),
        };
        let (Some(cert), Some(key)) = (&self.cert, &self.key) else {
            return Ok(MakeRustlsConnect::new(builder.with_no_client_auth()));
        };
        let pem = std::fs::read(key).map_err(|error| Error::file(key, error))?;
        // The parser's error may quote a line of the key.
        let secret = PrivateKeyDer::from_pem_slice(&pem)
            .map_err(|_| Error::file(key, "expected an unencrypted private key in PEM format"))?;
        builder
            .with_client_auth_cert(certificates(cert)?, secret)
            .map(MakeRustlsConnect::new)
            .map_err(|error| {
                Error::file(
                    cert,
                    format!("cannot use it with {}: {error}", key.display()),
                )
            })
    }

    fn roots(&self) -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        if let Some(ca) = &self.ca {
            for certificate in certificates(ca)? {
                roots
                    .add(certificate)
                    .map_err(|error| Error::file(ca, error))?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Ok(roots)
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = std::fs::read(path).map_err(|error| Error::file(path, error))?;
    CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|found| !found.is_empty())
        .ok_or_else(|| Error::file(path, "expected certificates in PEM format"))
}

/// Checks that the server holds its certificate's key, which SCRAM's channel binding relies on. With CAs, it also
/// checks the issuer.
#[derive(Debug)]
struct AnyHost(WebPkiSupportedAlgorithms, Option<RootCertStore>);

impl ServerCertVerifier for AnyHost {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.1 {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.0.all,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, cert, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, cert, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
