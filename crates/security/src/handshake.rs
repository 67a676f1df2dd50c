//! The outcome of a handshake: an authenticated peer, or a failure that names its cause.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio_rustls::rustls::{
    self, AlertDescription as Alert, CertificateError, CommonState,
    client::danger::ServerCertVerifier as _,
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use crate::{
    Error, Identity, Role, Tls,
    certificate::{Certificate, check_expiry},
    credentials::Credentials,
};

/// How long calls in flight may finish on an outgoing connection after its peer's CA is removed.
const REMOVED_CA_GRACE: Duration = Duration::from_secs(2);

pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| Error::invalid("host", host, "a DNS name or an IP address, without a port"))
}

pub(crate) fn check_role(identity: &Identity, roles: &[Role]) -> Result<(), String> {
    if roles.contains(&identity.role()) {
        return Ok(());
    }
    let expected = Role::list(roles);
    Err(format!(
        "wrong role: the certificate is for {identity}, expected role {expected}"
    ))
}

/// rustls supplies the certificate's names only as debug text, such as `DnsName("a")`.
fn wrong_host(expected: &str, presented: &[String]) -> String {
    let hosts: Vec<_> = presented
        .iter()
        .filter_map(|name| name.strip_suffix(')')?.split_once('('))
        .filter(|(kind, _)| matches!(*kind, "DnsName" | "IpAddress"))
        .map(|(_, host)| host.trim_matches('"'))
        .collect();
    if hosts.is_empty() {
        return format!("wrong host: the certificate does not cover {expected}");
    }
    let hosts = hosts.join(", ");
    format!("wrong host: the certificate covers {hosts}, but not {expected}")
}

/// The other end of an established connection.
pub(crate) struct Peer {
    pub identity: std::sync::Arc<Identity>,
    expires_at: SystemTime,
    chain: Vec<CertificateDer<'static>>,
    /// The version of the CA bundle that last verified `chain`.
    trust_version: AtomicU64,
    /// The next expiry of an intermediate in `chain`, in Unix seconds.
    verified_until: AtomicU64,
}

/// The earliest expiry among `intermediates` that is not before `now`, in Unix seconds.
fn next_expiry(intermediates: &[CertificateDer<'_>], now: UnixTime) -> u64 {
    intermediates
        .iter()
        .filter_map(|der| Certificate::parse(der).ok())
        .map(|parsed| parsed.0.validity().not_after.to_unix_duration().as_secs())
        .filter(|&expiry| expiry >= now.as_secs())
        .min()
        .unwrap_or(u64::MAX)
}

impl Peer {
    pub fn new(session: &CommonState, verified_by: &Credentials) -> Result<Self, String> {
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let certificate = Certificate::parse(chain.first().ok_or("no certificate")?)?;
        Ok(Self {
            identity: certificate.identity()?.into(),
            expires_at: certificate.expires_at(),
            // Counts past expiries too, because one may have passed since the handshake verified the chain.
            verified_until: next_expiry(&chain[1..], UnixTime::since_unix_epoch(Duration::ZERO))
                .into(),
            chain,
            trust_version: verified_by.trust_version.into(),
        })
    }

    /// Whether the certificate or one of its intermediates expires within `time`.
    pub fn expires_within(&self, time: Duration) -> bool {
        SystemTime::now() + time > self.expires_at
            || UnixTime::now().as_secs() + time.as_secs() > self.verified_until.load(Relaxed)
    }

    /// Checks for revocation, expiry and a removed CA. `dialed` is `None` if the peer is a client.
    pub fn revalidate(&self, tls: &Tls, dialed: Option<&ServerName<'_>>) -> Result<(), String> {
        tls.check_revocation(&self.identity)?;
        check_expiry(self.expires_at)?;
        let current = tls.current();
        let now = UnixTime::now();
        let has_new_roots = self.trust_version.load(Relaxed) != current.trust_version
            && (dialed.is_none() || tls.trust_age() >= REMOVED_CA_GRACE);
        if has_new_roots || now.as_secs() > self.verified_until.load(Relaxed) {
            let (leaf, rest) = (&self.chain[0], &self.chain[1..]);
            let verified = match dialed {
                Some(name) => current
                    .server_verifier
                    .verify_server_cert(leaf, rest, name, &[], now)
                    .map(drop),
                None => current
                    .client_verifier
                    .verify_client_cert(leaf, rest, now)
                    .map(drop),
            };
            verified.map_err(|error| Failure::from(&error).message)?;
            self.trust_version.store(current.trust_version, Relaxed);
            self.verified_until.store(next_expiry(rest, now), Relaxed);
        }
        Ok(())
    }
}

pub(crate) struct Failure {
    /// The metric label.
    #[cfg_attr(not(feature = "server"), expect(dead_code))]
    pub reason: &'static str,
    pub message: String,
}

impl Failure {
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }

    fn of_certificate(error: &CertificateError) -> Self {
        let date = |time: &UnixTime| {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()))
        };
        match error {
            CertificateError::ExpiredContext { not_after, .. } => Self::new(
                "expired",
                format!("the peer's certificate expired at {}", date(not_after)),
            ),
            CertificateError::NotValidYetContext { not_before, .. } => Self::new(
                "not_yet_valid",
                format!(
                    "the peer's certificate is not valid until {}",
                    date(not_before)
                ),
            ),
            // Another CA with the same subject shows as a bad signature.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::new(
                "unknown_ca",
                "the peer's certificate is signed by an unknown CA",
            ),
            CertificateError::NotValidForNameContext {
                expected,
                presented,
            } => Self::new("wrong_host", wrong_host(&expected.to_str(), presented)),
            CertificateError::NotValidForName => {
                Self::new("wrong_host", format!("wrong host: {error}"))
            }
            _ => Self::new(
                "bad_certificate",
                format!("the peer's certificate is unusable: {error}"),
            ),
        }
    }

    fn of_alert(alert: Alert) -> Self {
        let cause = match alert {
            Alert::CertificateExpired => "expired or not yet valid",
            Alert::UnknownCA | Alert::DecryptError => "unknown CA",
            Alert::BadCertificate => "wrong host, or otherwise invalid",
            Alert::UnsupportedCertificate => "wrong extended key usage",
            _ => return Self::new("protocol", format!("the peer sent the alert {alert:?}")),
        };
        Self::new(
            "rejected_by_peer",
            format!("the peer rejected our certificate: {cause}"),
        )
    }
}

impl From<&rustls::Error> for Failure {
    fn from(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => Self::of_certificate(error),
            rustls::Error::AlertReceived(alert) => Self::of_alert(*alert),
            rustls::Error::NoCertificatesPresented => {
                Self::new("no_certificate", "the peer sent no certificate")
            }
            rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => Self::new(
                "plaintext",
                "the peer answered in plaintext; it does not use TLS on this port",
            ),
            rustls::Error::PeerIncompatible(_) => {
                Self::new("protocol", format!("{error}; TLS 1.3 is required"))
            }
            _ => Self::new("protocol", error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            Some(error) => error.into(),
            None => Self::new(
                "closed",
                format!("the peer closed the connection ({})", error.kind()),
            ),
        }
    }
}
