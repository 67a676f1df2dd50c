//! Certificates for `rediss://` connections.

use std::{
    io,
    path::{Path, PathBuf},
};

use redis::{Client, ClientTlsConfig, ConnectionInfo, RedisResult, TlsCertificates};

/// PEM files for `rediss://`, read again for each connection. The default trusts the system's roots and
/// presents no certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisTls {
    /// Roots to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// A client certificate and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether a `redis://` URL may send its password to another host. By default, such a connection is refused.
    pub insecure_secrets: bool,
}

impl RedisTls {
    /// Whether a CA or a client certificate is set. Either needs a `rediss://` URL.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.ca.is_some() || self.identity.is_some()
    }

    /// A client with the files' current content.
    pub(crate) fn client(&self, info: ConnectionInfo) -> RedisResult<Client> {
        match self.has_files() {
            true => Client::build_with_tls(info, self.load()?),
            false => Client::open(info),
        }
    }

    fn load(&self) -> io::Result<TlsCertificates> {
        let client_tls = match &self.identity {
            Some((cert, key)) => Some(ClientTlsConfig {
                client_cert: read("certificate", cert)?,
                client_key: read("key", key)?,
            }),
            None => None,
        };
        Ok(TlsCertificates {
            client_tls,
            root_cert: self.ca.as_ref().map(|ca| read("CA", ca)).transpose()?,
        })
    }
}

/// The error omits the path, which may be a private key passed by mistake.
pub(crate) fn read(what: &str, path: &Path) -> io::Result<Vec<u8>> {
    // Room for a system's whole bundle of roots.
    const MAX_BYTES: usize = 4 << 20;
    annulus_util::read_file_limited(path, MAX_BYTES)
        .map_err(|error| io::Error::new(error.kind(), format!("{what} file: {error}")))
}
