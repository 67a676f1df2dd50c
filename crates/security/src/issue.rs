//! A minimal certificate authority with ECDSA P-256 keys.

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{self, Write as _},
    net::IpAddr,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, SanType,
};
use x509_cert::ext::pkix::{SubjectAltName, SubjectKeyIdentifier, name::GeneralName};

use crate::{
    Error, Identity, TlsFiles,
    certificate::Certificate,
    credentials::{read, read_certificates, read_key},
    handshake::server_name,
    identity::check_name,
};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// The default lifetime of a CA: ten years.
pub const CA_VALIDITY: Duration = YEAR.saturating_mul(10);
/// The default lifetime of a certificate: one year.
pub const CERT_VALIDITY: Duration = YEAR;
/// Certificates are backdated by this much.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A root certificate and its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
    pem: String,
}

impl Authority {
    /// Generates a CA in memory.
    ///
    /// # Errors
    /// `valid_for` is under a second or over 100 years.
    pub fn generate(valid_for: Duration) -> Result<Self, Error> {
        let (from, until) = period(valid_for)?;
        let key = generate_key()?;
        // Distinct subjects let every TLS library tell two roots apart during a rotation.
        let suffix = key.public_key_raw()[1..5]
            .iter()
            .fold(0, |all, &byte| all << 8 | u32::from(byte));
        let mut params = params(&format!("Annulus CA {suffix:08x}"), from, until)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let signed = params.self_signed(&key).map_err(failed)?;
        Ok(Self {
            issuer: Issuer::new(params, key),
            certificate: Certificate::parse(signed.der()).map_err(failed)?,
            pem: signed.pem(),
        })
    }

    /// Generates a CA and writes `ca.crt` and `ca.key` to `dir`.
    ///
    /// # Errors
    /// As for [`Self::generate`] and [`Issued::write`].
    pub fn create(dir: &Path, valid_for: Duration) -> Result<Self, Error> {
        let authority = Self::generate(valid_for)?;
        write_pair(
            dir,
            "ca",
            &authority.pem,
            &authority.issuer.key().serialize_pem(),
        )?;
        Ok(authority)
    }

    /// Opens the CA that [`Self::create`] wrote. `ca.crt` may hold other roots too.
    ///
    /// # Errors
    /// A file is unusable, no certificate matches the key, or the CA has expired.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let files = TlsFiles::in_dir(dir, "ca");
        let key = KeyPair::try_from(&read_key(&files.key)?)
            .map_err(|_| Error::file(&files.key, "expected a PKCS #8 private key"))?;
        let certificate = read_certificates(&files.ca)?
            .iter()
            .filter_map(|der| Certificate::parse(der).ok())
            .find(|root| {
                root.0
                    .subject_public_key_info()
                    .subject_public_key
                    .raw_bytes()
                    == key.public_key_raw()
            })
            .ok_or_else(|| Error::file(&files.ca, "no certificate matches ca.key"))?;
        certificate
            .check_dates()
            .map_err(|error| Error::file(&files.ca, error))?;
        let pem = String::from_utf8_lossy(&read(&files.ca)?).into_owned();
        Ok(Self {
            issuer: Issuer::new(issuer_params(&certificate), key),
            certificate,
            pem,
        })
    }

    /// The contents of `ca.crt`.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.pem
    }

    /// When the CA expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.certificate.expires_at()
    }

    /// Issues a certificate that is valid for `valid_for`, or until the CA expires if that is
    /// sooner. A role that listens gets the loopback names if `hosts` is empty.
    ///
    /// # Errors
    /// A malformed host, or `valid_for` is under a second or over 100 years.
    pub fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        valid_for: Duration,
    ) -> Result<Issued, Error> {
        let (from, until) = period(valid_for)?;
        self.issue_between(identity, hosts, from, until.min(self.expires_at()))
    }

    /// As [`Self::issue`], with exact dates.
    ///
    /// # Errors
    /// A malformed host or period.
    pub fn issue_between(
        &self,
        identity: &Identity,
        hosts: &[String],
        from: SystemTime,
        until: SystemTime,
    ) -> Result<Issued, Error> {
        let mut params = params(identity.name(), from, until)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let mut hosts: Vec<_> = hosts.iter().map(String::as_str).collect();
        if identity.role().listens() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
            if hosts.is_empty() {
                hosts.extend(LOOPBACK);
            }
        }
        params.subject_alt_names = hosts.into_iter().map(host_san).collect::<Result<_, _>>()?;
        params
            .subject_alt_names
            .push(SanType::URI(identity.uri().try_into().map_err(failed)?));

        let key = generate_key()?;
        let signed = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let certificate = Certificate::parse(signed.der()).map_err(failed)?;
        if certificate.0.issuer() != self.certificate.0.subject() {
            return Err(failed(
                "the CA's subject has an unsupported encoding; use the tool that created the CA",
            ));
        }
        Ok(Issued {
            cert_pem: signed.pem(),
            key_pem: key.serialize_pem(),
            expires_at: certificate.expires_at(),
        })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({})", self.certificate.0.subject())
    }
}

/// A new certificate and its key.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub cert_pem: String,
    /// The private key, in PKCS #8.
    pub key_pem: String,
    /// When the certificate expires.
    pub expires_at: SystemTime,
}

impl Issued {
    /// Writes `NAME.crt` and `NAME.key` (mode 0600), creating `dir` if necessary.
    ///
    /// # Errors
    /// Either file exists or cannot be written. No new file is left behind.
    pub fn write(&self, dir: &Path, name: &str) -> Result<TlsFiles, Error> {
        write_pair(
            dir,
            check_name("name", name)?,
            &self.cert_pem,
            &self.key_pem,
        )
    }
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued")
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// The identity and hosts that a certificate is valid for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage {
    identity: Identity,
    hosts: BTreeSet<String>,
}

impl Coverage {
    /// Reads the first certificate in a PEM file.
    ///
    /// # Errors
    /// An unreadable or malformed file, or a certificate without an identity.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let unusable = |problem: String| Error::file(path, problem);
        let certificate = Certificate::parse(&read_certificates(path)?[0]).map_err(unusable)?;
        let identity = certificate.identity().map_err(unusable)?;
        let extension = certificate
            .0
            .get_extension::<SubjectAltName>()
            .ok()
            .flatten();
        let names = extension.iter().flat_map(|(_, names)| &names.0);
        let hosts = names.filter_map(host_of).collect();
        Ok(Self { identity, hosts })
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.identity.uri())?;
        self.hosts.iter().try_for_each(|host| write!(f, ", {host}"))
    }
}

fn host_of(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.as_str().to_ascii_lowercase()),
        GeneralName::IpAddress(octets) => <[u8; 4]>::try_from(octets.as_bytes())
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    }
}

/// P-256, because a handshake with rcgen's default, P-384, takes several milliseconds of CPU.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn failed(error: impl ToString) -> Error {
    Error::Issue(error.to_string())
}

fn period(valid_for: Duration) -> Result<(SystemTime, SystemTime), Error> {
    if valid_for.as_secs() == 0 || valid_for.as_secs() / YEAR.as_secs() > 100 {
        let found = humantime::format_duration(valid_for).to_string();
        return Err(Error::invalid("validity", &found, "1 second to 100 years"));
    }
    let now = SystemTime::now();
    Ok((now - CLOCK_SKEW, now + valid_for))
}

fn params(name: &str, from: SystemTime, until: SystemTime) -> Result<CertificateParams, Error> {
    if ![UNIX_EPOCH, from, until, UNIX_EPOCH + YEAR * 1_000].is_sorted() {
        return Err(failed("the validity period is reversed or out of range"));
    }
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = from.into();
    params.not_after = until.into();
    Ok(params)
}

/// The subject and key ID by which issued certificates refer to `root`.
fn issuer_params(root: &Certificate) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for attribute in root.0.subject().iter() {
        let oid: Vec<_> = attribute.oid.arcs().map(u64::from).collect();
        params.distinguished_name.push(
            DnType::from_oid(&oid),
            String::from_utf8_lossy(attribute.value.value()),
        );
    }
    if let Ok(Some((_, id))) = root.0.get_extension::<SubjectKeyIdentifier>() {
        params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.into_bytes().into());
    }
    params
}

fn host_san(host: &str) -> Result<SanType, Error> {
    let host = host.trim_matches(['[', ']']);
    if let Ok(address) = host.parse::<IpAddr>() {
        if address.is_unspecified() {
            return Err(Error::invalid(
                "host",
                host,
                "an address that callers dial, not a wildcard address",
            ));
        }
        return Ok(SanType::IpAddress(address));
    }
    server_name(host.strip_prefix("*.").unwrap_or(host))?;
    Ok(SanType::DnsName(host.try_into().map_err(failed)?))
}

fn write_pair(dir: &Path, name: &str, cert: &str, key: &str) -> Result<TlsFiles, Error> {
    fs::create_dir_all(dir)
        .map_err(|error| Error::file(dir, format!("cannot create the directory: {error}")))?;
    let files = TlsFiles::in_dir(dir, name);
    write_new(&files.key, key, 0o600)?;
    write_new(&files.cert, cert, 0o644).inspect_err(|_| drop(fs::remove_file(&files.key)))?;
    Ok(files)
}

fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => Error::Exists { path: path.into() },
        _ => Error::file(path, format!("cannot write the file: {error}")),
    };
    let mut options = fs::OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let mut file = options
        .write(true)
        .create_new(true)
        .open(path)
        .map_err(explain)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
        .map_err(explain)
}
