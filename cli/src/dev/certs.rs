//! The certificates of `annulus dev --tls`.

use std::path::{Path, PathBuf};

use annulus_security::{Authority, CA_VALIDITY, CERT_VALIDITY, Error, Identity, Role, TlsFiles};

use super::{cluster::node_name, plan};
use crate::{
    exit::{Failure, Result},
    input::tls::TlsArgs,
};

/// The identity that manages the cluster.
pub const ADMIN: &str = "admin";
/// The identity that reads and writes keys.
pub const APP: &str = "app";

/// The certificate directory. The default has none, for a run without TLS.
#[derive(Default)]
pub struct Certs(Option<PathBuf>);

impl Certs {
    /// Creates a CA and a certificate for every participant.
    pub fn create(dir: PathBuf) -> Result<Self> {
        issue_all(&dir).map_err(|error| Failure::failed(error, "choose a writable directory"))?;
        Ok(Self(Some(dir)))
    }

    pub fn dir(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    fn files(&self, name: &str) -> Option<TlsFiles> {
        self.dir().map(|dir| TlsFiles::in_dir(dir, name))
    }

    /// The credentials of `name`, for this process.
    pub fn args(&self, name: &str) -> TlsArgs {
        self.files(name).map(TlsArgs::from).unwrap_or_default()
    }

    /// The credentials of `name`, for a child process.
    pub fn flags(&self, name: &str) -> Vec<String> {
        self.files(name)
            .into_iter()
            .flat_map(|files| [("ca", files.ca), ("cert", files.cert), ("key", files.key)])
            .map(|(flag, path)| format!("--tls-{flag}={}", path.display()))
            .collect()
    }
}

/// Shell text for `--serve`: the admin's environment, the application's flags, and commands to try.
pub fn suggestions(dir: &Path) -> [String; 3] {
    let dir = dir.display().to_string().replace('\'', r"'\''");
    let as_app = format!(r#" --tls-cert "$CERTS/{APP}.crt" --tls-key "$CERTS/{APP}.key""#);
    let exports = format!(
        "\n  export CERTS='{dir}'\
         \n  export ANNULUS_TLS_CA=\"$CERTS/ca.crt\"\
         \n  export ANNULUS_TLS_CERT=\"$CERTS/{ADMIN}.crt\" ANNULUS_TLS_KEY=\"$CERTS/{ADMIN}.key\""
    );
    let commands = format!(
        "\n  annulus status{as_app}  # denied\
         \n  annulus access revoke client/{APP} --reason demo\
         \n  annulus audit"
    );
    [exports, as_app, commands]
}

fn issue_all(dir: &Path) -> Result<(), Error> {
    let authority = Authority::create(dir, CA_VALIDITY)?;
    let issue = |role, name: &str, ring: Option<&str>| {
        authority
            .issue(&Identity::new(role, name, ring)?, &[], CERT_VALIDITY)?
            .write(dir, name)
            .map(drop)
    };
    for id in 1..=plan::SERVERS {
        issue(Role::Server, &format!("s{id}"), None)?;
    }
    for number in 1..=plan::JOINER {
        issue(Role::Node, &node_name(number), Some(plan::RING))?;
    }
    issue(Role::Client, APP, Some(plan::RING))?;
    issue(Role::Admin, ADMIN, None)
}
