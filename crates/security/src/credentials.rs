//! One consistent version of the CA bundle, certificate and key.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use tokio_rustls::rustls::{
    self, ClientConfig, RootCertStore,
    client::{Resumption, WebPkiServerVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::{
    Error, Expiry, Identity, certificate::Certificate, expiry::Chain, requirement::Requirement,
};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Paths of the PEM files that a process authenticates with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// One or more trusted CA certificates: roots or intermediates.
    pub ca: PathBuf,
    /// The process's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// Its unencrypted private key: PKCS #8, PKCS #1 or SEC 1.
    pub key: PathBuf,
}

impl TlsFiles {
    /// `ca.crt`, `NAME.crt` and `NAME.key` in `dir`.
    #[must_use]
    pub fn in_dir(dir: impl AsRef<Path>, name: &str) -> Self {
        let dir = dir.as_ref();
        Self {
            ca: dir.join("ca.crt"),
            cert: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
        }
    }
}

#[derive(PartialEq, Eq)]
pub(crate) struct Contents {
    roots: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Contents {
    pub fn read(files: &TlsFiles) -> Result<Self, Error> {
        Ok(Self {
            roots: read_certificates(&files.ca)?,
            chain: read_certificates(&files.cert)?,
            key: read_key(&files.key)?,
        })
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    // Errors show the path, which must not be a key that was pasted into the setting.
    if path.to_string_lossy().contains("-----BEGIN") {
        return Err(Error::NotAPath);
    }
    let unreadable = |error| Error::file(path, format!("cannot read the file: {error}"));
    let metadata = fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(Error::file(
            path,
            "expected a regular file of at most 1 MiB",
        ));
    }
    fs::read(path).map(normalize).map_err(unreadable)
}

/// The PEM parser silently skips a section whose marker does not start a line. PEM is ASCII, so
/// dropping all other bytes removes byte-order marks and decodes UTF-16.
fn normalize(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.retain(|&byte| byte != 0 && byte.is_ascii());
    let text = String::from_utf8_lossy(&bytes).replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.lines().flat_map(|line| [line.trim(), "\n"]);
    lines.collect::<String>().into_bytes()
}

/// Returns at least one certificate. PEM errors can quote the file, so they are not passed on.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    CertificateDer::pem_slice_iter(&read(path)?)
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|certificates| !certificates.is_empty())
        .ok_or_else(|| Error::file(path, "expected one or more PEM certificates"))
}

pub(crate) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(&read(path)?)
        .map_err(|_| Error::file(path, "expected an unencrypted PEM private key"))
}

pub(crate) struct Credentials {
    pub contents: Contents,
    /// Increases when the CA bundle changes.
    pub trust_version: u64,
    pub certificate: Certificate,
    pub identity: Identity,
    /// The intermediates that link `certificate` to the CA bundle.
    intermediates: Vec<Certificate>,
    pub expiry: Expiry,
    pub key: Arc<CertifiedKey>,
    pub client: Arc<ClientConfig>,
    pub server_verifier: Arc<WebPkiServerVerifier>,
    pub client_verifier: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    pub fn new(
        files: &TlsFiles,
        contents: Contents,
        previous: Option<&Self>,
    ) -> Result<Self, Error> {
        let certificate = Certificate::parse(&contents.chain[0])
            .map_err(|error| Error::file(&files.cert, error))?;
        // rustls ignores an extra certificate that it cannot parse.
        let presented: Vec<_> = contents.chain[1..]
            .iter()
            .filter_map(|der| Certificate::parse(der).ok())
            .collect();
        let identity = certificate.identity().map_err(|error| {
            if presented.iter().any(|other| other.identity().is_ok()) {
                return Error::file(
                    &files.cert,
                    "wrong order: expected the holder's certificate first, then its intermediates",
                );
            }
            Error::file(&files.cert, error)
        })?;
        #[allow(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but is a much smaller build than aws-lc"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key =
            CertifiedKey::from_der(contents.chain.clone(), contents.key.clone_key(), &provider)
                .map(Arc::new)
                .map_err(|error| key_error(files, &error))?;

        let (roots, authorities) =
            root_store(&contents.roots).map_err(|error| Error::file(&files.ca, error))?;
        let chain = Chain::find(&certificate, &presented, &authorities)
            .ok_or_else(|| Error::file(&files.ca, "no certificate"))?;
        let expiry = chain.expiry();
        let intermediates = chain.intermediates.into_iter().cloned().collect();
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
                .build()
                .map_err(|error| Error::file(&files.ca, error))?;
        // Send no CA hints: some clients would withhold a certificate from another CA, which hides why
        // the handshake failed.
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .clear_root_hint_subjects()
            .build()
            .map_err(|error| Error::file(&files.ca, error))?;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_webpki_verifier(server_verifier.clone())
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();

        let trust_version = previous.map_or(0, |old| {
            old.trust_version + u64::from(old.contents.roots != contents.roots)
        });
        Ok(Self {
            contents,
            trust_version,
            certificate,
            identity,
            intermediates,
            expiry,
            key,
            client: Arc::new(client),
            server_verifier,
            client_verifier,
        })
    }

    /// Checks the validity periods and `requirements`.
    pub fn check(&self, requirements: &[Requirement]) -> Result<(), String> {
        self.certificate.check_dates()?;
        for intermediate in &self.intermediates {
            // rustls may find another path.
            if let Err(error) = intermediate.check_dates()
                && !self.trusts_itself()
            {
                return Err(format!(
                    "intermediate {}: {error}",
                    intermediate.0.subject()
                ));
            }
        }
        requirements
            .iter()
            .try_for_each(|requirement| requirement.check(self))
    }

    pub fn trusts_itself(&self) -> bool {
        let chain = &self.contents.chain;
        self.client_verifier
            .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            .is_ok()
    }
}

/// The trusted CAs, for rustls and parsed.
fn root_store(
    roots: &[CertificateDer<'static>],
) -> Result<(Arc<RootCertStore>, Vec<Certificate>), String> {
    let mut store = RootCertStore::empty();
    let mut parsed = Vec::new();
    for root in roots {
        parsed.push(Certificate::parse(root)?);
        store.add(root.clone()).map_err(|error| error.to_string())?;
    }
    Ok((Arc::new(store), parsed))
}

fn key_error(files: &TlsFiles, error: &rustls::Error) -> Error {
    match error {
        rustls::Error::InconsistentKeys(_) => Error::file(
            &files.key,
            format!("the key does not match {}", files.cert.display()),
        ),
        rustls::Error::InvalidCertificate(error) => {
            Error::file(&files.cert, format!("unsupported certificate: {error}"))
        }
        _ => Error::file(
            &files.key,
            "expected an RSA (2048 to 4096 bits), ECDSA (P-256, P-384) or Ed25519 key",
        ),
    }
}
