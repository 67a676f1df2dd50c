//! A certificate authority whose files a test can rotate under running processes.
//!
//! Identities are written `ROLE/NAME[?ring=R]`. Methods panic on a malformed one or an I/O error.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use annulus_security::{
    Authority, CA_VALIDITY, CERT_VALIDITY, Expect, Identity, Mode, Role, Tls, TlsFiles,
};

use crate::{dial, process::Process};

/// The identity of the harness's commands.
pub const ADMIN: &str = "admin/root";
/// The identity of the harness's clients.
pub const CLIENT: &str = "client/app";

/// A CA and the certificates that it has issued. All holders read the same `ca.crt`.
#[derive(Debug)]
pub struct Pki {
    dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    authority: Authority,
    issued: BTreeMap<String, Tls>,
}

impl Pki {
    /// Creates a CA in `dir`.
    #[must_use]
    pub fn create(dir: PathBuf) -> Self {
        let state = Mutex::new(State {
            authority: Authority::create(&dir, CA_VALIDITY).expect("a new CA"),
            issued: BTreeMap::new(),
        });
        Self { dir, state }
    }

    /// The credentials of `identity`, issued on first use.
    #[must_use]
    pub fn tls(&self, identity: &str) -> Tls {
        self.tls_at(identity, &[])
    }

    /// As [`Self::tls`]. A certificate that this call issues is valid for `hosts`.
    #[must_use]
    pub fn tls_at(&self, identity: &str, hosts: &[String]) -> Tls {
        let State { authority, issued } = &mut *self.state();
        let issue = || {
            let name = identity.replace(['/', '?', '=', '&'], "-");
            let files = TlsFiles::in_dir(&self.dir, &name);
            write_certificate(authority, identity, hosts, &files, CERT_VALIDITY);
            Tls::load(files).expect("valid files")
        };
        issued
            .entry(identity.to_owned())
            .or_insert_with(issue)
            .clone()
    }

    /// Makes `process` use TLS from its next start.
    pub fn configure(&self, process: &mut Process, identity: &str, mode: Mode) {
        let TlsFiles { ca, cert, key } = self.tls(identity).files().clone();
        for (flag, file) in [("--tls-ca", ca), ("--tls-cert", cert), ("--tls-key", key)] {
            process.set_option(flag, &file.to_string_lossy());
        }
        process.set_option("--tls-mode", &mode.to_string());
    }

    /// Makes the harness use TLS for the daemon that listens on `endpoint` as `identity`.
    pub fn register(&self, endpoint: &str, identity: &str) {
        let (caller, expect) = match parse(identity).role() {
            Role::Server => (ADMIN, Expect::Server),
            Role::Relay => (CLIENT, Expect::ServerOrRelay),
            _ => (CLIENT, Expect::Node),
        };
        dial::register(endpoint, self.tls(caller), expect);
    }

    /// Every identity that has a certificate.
    #[must_use]
    pub fn identities(&self) -> Vec<String> {
        self.state().issued.keys().cloned().collect()
    }

    /// Replaces the key and certificate of `identity`, and returns the new expiry.
    pub fn renew(&self, identity: &str, valid_for: Duration) -> SystemTime {
        let tls = self.tls(identity);
        write_certificate(
            &self.state().authority,
            identity,
            &[],
            tls.files(),
            valid_for,
        )
    }

    /// Renews every certificate.
    pub fn renew_all(&self) {
        for identity in self.identities() {
            self.renew(&identity, CERT_VALIDITY);
        }
    }

    /// Adds a second root to the trusted `ca.crt`. It signs all later certificates.
    pub fn add_root(&self) {
        let authority = &mut self.state().authority;
        let new = Authority::generate(CA_VALIDITY).expect("a new CA");
        let bundle = [authority.certificate_pem(), new.certificate_pem()].concat();
        replace(&self.dir.join("ca.crt"), &bundle);
        *authority = new;
    }

    /// Removes all but the newest root from the trusted `ca.crt`.
    pub fn remove_old_root(&self) {
        replace(
            &self.dir.join("ca.crt"),
            self.state().authority.certificate_pem(),
        );
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }
}

fn parse(identity: &str) -> Identity {
    identity.parse().expect(identity)
}

fn write_certificate(
    ca: &Authority,
    identity: &str,
    hosts: &[String],
    files: &TlsFiles,
    valid_for: Duration,
) -> SystemTime {
    let issued = ca
        .issue(&parse(identity), hosts, valid_for)
        .expect(identity);
    replace(&files.key, &issued.key_pem);
    replace(&files.cert, &issued.cert_pem);
    issued.expires_at
}

fn replace(file: &Path, contents: &str) {
    let new = tempfile::NamedTempFile::new_in(file.parent().expect("a directory"));
    let new = new.expect("a writable directory");
    fs::write(&new, contents).expect("a writable file");
    new.persist(file).expect("a rename");
}
