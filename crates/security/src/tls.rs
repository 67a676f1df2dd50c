//! A process's current credentials and revocation list.

use std::{
    collections::BTreeSet,
    fmt,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    Error, Expiry, Identity, Role, TlsFiles,
    certificate::Usage,
    credentials::{Contents, Credentials},
    handshake,
    requirement::Requirement,
};

const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The stages of moving a plaintext cluster to TLS, with one rolling restart each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Accepts TLS and unrestricted plaintext, and dials plaintext.
    Accept,
    /// Accepts TLS and unrestricted plaintext, and dials TLS.
    Prefer,
    /// Uses only TLS.
    #[default]
    Require,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Accept => "accept",
            Self::Prefer => "prefer",
            Self::Require => "require",
        })
    }
}

impl FromStr for Mode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "accept" => Ok(Self::Accept),
            "prefer" => Ok(Self::Prefer),
            "require" => Ok(Self::Require),
            _ => Err(Error::invalid(
                "TLS mode",
                text,
                "accept, prefer or require",
            )),
        }
    }
}

/// TLS credentials that are reloaded when their files change, and the revoked identities. Clones share both.
///
/// The files are read again on use, at most twice a second. An unusable replacement is logged,
/// and the previous credentials stay in use.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    files: TlsFiles,
    mode: Mode,
    loaded: Mutex<Loaded>,
    requirements: Mutex<Vec<Requirement>>,
    /// Held during a reload, so that a slow disk blocks only one thread.
    last_read: Mutex<Instant>,
    revoked: watch::Sender<BTreeSet<String>>,
    redial_version: AtomicU64,
}

struct Loaded {
    credentials: Arc<Credentials>,
    /// When the current CA bundle was loaded.
    trusted_since: Instant,
    error: Option<Error>,
    /// Consecutive reloads that ended with `error`.
    failures: u64,
}

impl Tls {
    /// Loads the files in [`Mode::Require`].
    ///
    /// # Errors
    /// An unreadable or malformed file, a mismatched key, or a certificate without an identity.
    pub fn load(files: TlsFiles) -> Result<Self, Error> {
        Self::load_with_mode(files, Mode::Require)
    }

    /// Loads the files.
    ///
    /// # Errors
    /// As for [`Self::load`].
    pub fn load_with_mode(files: TlsFiles, mode: Mode) -> Result<Self, Error> {
        let credentials = Arc::new(Credentials::new(&files, Contents::read(&files)?, None)?);
        let can_dial = credentials.certificate.check_usage(Usage::CLIENT).is_ok();
        let requirements = Vec::from_iter(can_dial.then_some(Requirement::Usage(Usage::CLIENT)));
        Ok(Self(Arc::new(Shared {
            files,
            mode,
            loaded: Mutex::new(Loaded {
                credentials,
                trusted_since: Instant::now(),
                error: None,
                failures: 0,
            }),
            requirements: Mutex::new(requirements),
            last_read: Mutex::new(Instant::now()),
            revoked: watch::Sender::default(),
            redial_version: AtomicU64::new(0),
        })))
    }

    /// Whether this process accepts and dials plaintext, TLS or both.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.0.mode
    }

    /// The source files.
    #[must_use]
    pub fn files(&self) -> &TlsFiles {
        &self.0.files
    }

    /// The identity in the current certificate.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.current().identity.clone()
    }

    /// When the current certificate expires, or an intermediate that it needs if that is sooner.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.expiry().at
    }

    /// When the trusted CA that the certificate chains to expires. See [`Expiry::ca_at`].
    #[must_use]
    pub fn ca_expires_at(&self) -> SystemTime {
        self.expiry().ca_at
    }

    /// When the current certificate and its CA expire, and when their renewals are overdue.
    #[must_use]
    pub fn expiry(&self) -> Expiry {
        self.current().expiry
    }

    /// Why the files on disk are not in use, if the last reload failed.
    #[must_use]
    pub fn reload_error(&self) -> Option<String> {
        self.reload_if_stale();
        self.0.loaded.lock().error.as_ref().map(Error::to_string)
    }

    /// Reads the files now.
    ///
    /// # Errors
    /// As for [`Self::load`], or the new certificate is outside its validity period, has lost
    /// an extended key usage or does not suit the listener.
    pub fn reload(&self) -> Result<(), Error> {
        self.reload_locked(&mut self.0.last_read.lock())
    }

    /// Checks that the certificate suits a listener with one of `roles`, reached at `host`.
    /// Reloads then apply the same checks, and a node must keep its name.
    ///
    /// # Errors
    /// It has another role, is outside its validity period or does not cover `host`.
    pub fn check_listener(&self, roles: &[Role], host: Option<&str>) -> Result<(), Error> {
        let current = self.current();
        let unusable = |problem| Error::file(&self.0.files.cert, problem);
        let mut requirements = vec![Requirement::Role(roles.to_vec())];
        if let Some(host) = host {
            requirements.push(Requirement::Host(handshake::server_name(host)?));
        }
        if current.identity.role() == Role::Node {
            requirements.push(Requirement::Name(current.identity.name().to_owned()));
        }
        current.check(&requirements).map_err(unusable)?;
        // Not an error, because a lone server never dials and some nodes are never dialed.
        for usage in [Usage::SERVER, Usage::CLIENT] {
            match current.certificate.check_usage(usage) {
                Ok(()) => requirements.push(Requirement::Usage(usage)),
                Err(problem) => tracing::warn!(
                    cert = %self.0.files.cert.display(),
                    "{problem}; peers will reject it for that usage"
                ),
            }
        }
        self.0.requirements.lock().extend(requirements);
        Ok(())
    }

    /// Adds a check to later reloads.
    #[cfg(feature = "server")]
    pub(crate) fn require(&self, requirement: Requirement) {
        self.0.requirements.lock().push(requirement);
    }

    /// Replaces the revoked identities, each written `ROLE/NAME`. Their connections are closed.
    pub fn set_revoked(&self, identities: impl IntoIterator<Item = String>) {
        let new = identities.into_iter().collect();
        self.0
            .revoked
            .send_if_modified(|current| std::mem::replace(current, new) != *current);
    }

    /// The revoked identities, sorted.
    #[must_use]
    pub fn revoked(&self) -> Vec<String> {
        self.0.revoked.borrow().iter().cloned().collect()
    }

    /// Subscribes to the revoked identities.
    #[must_use]
    #[cfg(feature = "server")]
    pub(crate) fn watch_revoked(&self) -> watch::Receiver<BTreeSet<String>> {
        self.0.revoked.subscribe()
    }

    pub(crate) fn check_revocation(&self, identity: &Identity) -> Result<(), String> {
        if self.0.revoked.borrow().contains(identity.principal()) {
            return Err(format!("identity {identity} is revoked"));
        }
        Ok(())
    }

    pub(crate) fn current(&self) -> Arc<Credentials> {
        self.reload_if_stale();
        self.0.loaded.lock().credentials.clone()
    }

    /// How long the current CA bundle has been in use.
    pub(crate) fn trust_age(&self) -> Duration {
        self.0.loaded.lock().trusted_since.elapsed()
    }

    /// Rises whenever open connections may rest on a certificate that will soon be invalid.
    pub(crate) fn redial_version(&self) -> u64 {
        self.reload_if_stale();
        self.0.redial_version.load(Relaxed)
    }

    pub(crate) fn request_redial(&self) {
        self.0.redial_version.fetch_add(1, Relaxed);
    }

    pub(crate) fn reload_if_stale(&self) {
        if let Some(mut last_read) = self.0.last_read.try_lock()
            && last_read.elapsed() >= RELOAD_INTERVAL
        {
            // A failure is logged and kept for `reload_error`.
            let _ = self.reload_locked(&mut last_read);
        }
    }

    fn reload_locked(&self, last_read: &mut Instant) -> Result<(), Error> {
        let result = self.replace_if_changed();
        *last_read = Instant::now();
        let failures = {
            let mut loaded = self.0.loaded.lock();
            let previous = std::mem::replace(&mut loaded.error, result.clone().err());
            if previous != loaded.error {
                loaded.failures = 0;
            }
            loaded.failures += u64::from(result.is_err());
            loaded.failures
        };
        // Ignore a single failure, because the files may have been read halfway through their replacement.
        if let Err(error) = &result
            && failures == 2
        {
            tracing::error!(%error, "cannot reload the TLS files; keeping the previous ones");
        }
        result
    }

    fn replace_if_changed(&self) -> Result<(), Error> {
        let files = &self.0.files;
        let old = self.0.loaded.lock().credentials.clone();
        let contents = Contents::read(files)?;
        if contents == old.contents {
            return Ok(());
        }
        let new = Credentials::new(files, contents, Some(&old))?;
        new.check(&self.0.requirements.lock())
            .map_err(|error| Error::file(&files.cert, error))?;
        // Peers may trust roots that this process does not, so this is not an error.
        if !new.trusts_itself() {
            tracing::warn!(
                cert = %files.cert.display(),
                ca = %files.ca.display(),
                "the certificate does not verify against this process's CA file; peers may reject it"
            );
        }
        let expires = humantime::format_rfc3339_seconds(new.expiry.at);
        tracing::info!(identity = %new.identity, %expires, "reloaded the TLS files");
        let mut loaded = self.0.loaded.lock();
        if new.trust_version != old.trust_version {
            loaded.trusted_since = Instant::now();
        }
        loaded.credentials = Arc::new(new);
        self.request_redial();
        Ok(())
    }
}

impl PartialEq for Tls {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Tls {}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("files", &self.0.files)
            .field("mode", &self.0.mode)
            .finish_non_exhaustive()
    }
}
