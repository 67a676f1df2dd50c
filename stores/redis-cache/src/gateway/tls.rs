//! TLS to the clients and to the servers, from PEM files.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_security::{
    rustls::{
        ClientConfig, RootCertStore, ServerConfig,
        crypto::{CryptoProvider, ring},
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
        server::WebPkiClientVerifier,
        version::TLS13,
    },
    tokio_rustls::{TlsAcceptor, TlsConnector},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::warn;

use crate::tls::{RedisTls, read};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A connection, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

#[allow(deprecated, reason = "the provider that annulus-security builds")]
fn provider() -> Arc<CryptoProvider> {
    ring::default_provider().into()
}

fn certificates(what: &str, path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(&read(what, path)?).collect::<Result<Vec<_>, _>>();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| io::Error::other(format!("{what} file: expected certificates in PEM")))
}

fn identity(
    (cert, key): &(PathBuf, PathBuf),
) -> io::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain = certificates("certificate", cert)?;
    let key = PrivateKeyDer::from_pem_slice(&read("key", key)?);
    let key = key.map_err(|_| io::Error::other("key file: expected a private key in PEM"))?;
    Ok((chain, key))
}

fn roots(ca: Option<&Path>) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match ca {
        Some(ca) => certificates("CA", ca)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    Ok(roots)
}

pub(super) fn connector(files: &RedisTls) -> io::Result<TlsConnector> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots(files.ca.as_deref())?);
    let config = match files.identity.as_ref().map(identity).transpose()? {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key),
        None => Ok(builder.with_no_client_auth()),
    };
    Ok(Arc::new(config.map_err(io::Error::other)?).into())
}

pub(super) fn acceptor(own: &(PathBuf, PathBuf), ca: Option<&Path>) -> io::Result<TlsAcceptor> {
    let verifier = match ca {
        Some(_) => WebPkiClientVerifier::builder_with_provider(roots(ca)?.into(), provider())
            .build()
            .map_err(io::Error::other)?,
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let (chain, key) = identity(own)?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key);
    Ok(Arc::new(config.map_err(io::Error::other)?).into())
}

/// Credentials whose files are read again on use, at most once a second.
pub(crate) struct Reloading<T> {
    load: Box<dyn Fn() -> io::Result<T> + Send>,
    current: T,
    loaded: Instant,
}

impl<T: Clone> Reloading<T> {
    pub(super) fn new(load: impl Fn() -> io::Result<T> + Send + 'static) -> io::Result<Self> {
        Ok(Self {
            current: load()?,
            load: Box::new(load),
            loaded: Instant::now(),
        })
    }

    pub(super) fn get(&mut self) -> T {
        if self.loaded.elapsed() >= RELOAD_INTERVAL {
            match (self.load)() {
                Ok(loaded) => self.current = loaded,
                // An issuer may be halfway through replacing the files.
                Err(error) => warn!(%error, "keeping the previous certificates"),
            }
            self.loaded = Instant::now();
        }
        self.current.clone()
    }
}
