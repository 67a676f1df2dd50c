//! Keeps a password from crossing hosts in plaintext, or from reaching an unverified server, unless the user chose that.

use std::{env, ffi::OsString, net::IpAddr};

use annulus_util::is_own_address;
use tokio_postgres::config::Host;

use crate::{Error, TablesFile, TlsMode, connect::split_address};

impl TablesFile {
    /// Lets passwords go to other hosts although the file sets no `tls.mode`.
    #[must_use]
    pub fn with_insecure_secrets(mut self, is_allowed: bool) -> Self {
        self.insecure_secrets = is_allowed;
        self
    }

    /// Fails unless a password may go to `address`. If that depended on where its host name leads, returns the IP
    /// addresses, which the login must use in place of a second lookup.
    pub(crate) async fn check_password_route(&self, address: &str) -> Result<Vec<IpAddr>, Error> {
        if self.has_tls_mode || self.insecure_secrets {
            return Ok(Vec::new());
        }
        if let Some(ips) = own_addresses(address).await? {
            return Ok(ips);
        }
        let setting = match self.takes_tls_from_environment {
            true => "PGSSLMODE=verify-full and PGSSLROOTCERT",
            false => "mode = \"verify-full\" and `ca` under [tls] in the tables file",
        };
        Err(Error::Refused(format!(
            "{address} is on another host and no TLS mode is set, so a password would go to an unverified server, \
             perhaps in plaintext: set {setting}, or pass --insecure-secrets"
        )))
    }

    /// The file's TLS mode, as libpq names it.
    pub(crate) fn sslmode(&self) -> &'static str {
        match self.tls.mode {
            TlsMode::Disable => "disable",
            TlsMode::Prefer => "prefer",
            TlsMode::Require => "require",
            TlsMode::VerifyFull if self.verifies_host => "verify-full",
            TlsMode::VerifyFull => "verify-ca",
        }
    }

    /// The variables with which a program that logs in at `address` protects its password as the file asks. `words`
    /// are its arguments, in which `{host}` stands for the server. The user's own variables take precedence.
    ///
    /// # Errors
    /// [`Error::Refused`] if the server is on another host, and the program may send it a password under a default mode.
    pub async fn tls_variables(
        &self,
        address: &str,
        words: &[String],
    ) -> Result<Vec<(&'static str, OsString)>, Error> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let mentions = |text: &str| words.iter().any(|word| word.to_lowercase().contains(text));
        let is_chosen = self.insecure_secrets || mentions("sslmode=");
        if is_chosen || own_addresses(address).await?.is_some() {
            return Ok(Vec::new());
        }
        let refuse = |fix: &str| {
            Err(Error::Refused(format!(
                "{address} is on another host, so the program could send its password to an unverified server, \
                 perhaps in plaintext: {fix}, or pass --insecure-secrets"
            )))
        };
        let inherited = variable("PGSSLMODE");
        let own = self.has_tls_mode.then(|| self.sslmode());
        let Some(mode) = inherited.as_deref().or(own) else {
            return refuse("set PGSSLMODE=verify-full and PGSSLROOTCERT");
        };
        if ["disable", "allow", "prefer"].contains(&mode) {
            return Ok(Vec::new());
        }
        // A driver that needs a URL, such as JDBC, may ignore the variables.
        if mentions("{host}") {
            return refuse(&format!("add sslmode={mode} to its URL"));
        }
        let mut variables = vec![("PGSSLMODE", OsString::from(mode))];
        if inherited.is_none() && mode != "require" && variable("PGSSLROOTCERT").is_none() {
            let roots = self.tls.ca.clone().unwrap_or_else(|| "system".into());
            variables.push(("PGSSLROOTCERT", roots.into_os_string()));
        }
        Ok(variables)
    }
}

/// The host's IP addresses, if all of them are this host's.
async fn own_addresses(address: &str) -> Result<Option<Vec<IpAddr>>, Error> {
    let found = tokio::net::lookup_host(split_address(address)?).await;
    let found = found.map_err(|error| Error::Connect {
        address: address.to_owned(),
        reason: error.to_string(),
    })?;
    let ips: Vec<IpAddr> = found.map(|socket| socket.ip()).collect();
    let is_own = !ips.is_empty() && ips.iter().copied().all(is_own_address);
    Ok(is_own.then_some(ips))
}

/// Whether a connection string may hold a password.
pub(crate) fn has_password(conninfo: &str) -> bool {
    match conninfo.parse::<tokio_postgres::Config>() {
        Ok(login) => login.get_password().is_some(),
        // libpq has more keys and values than this parser.
        Err(_) => conninfo.contains("password") || conninfo.contains('@'),
    }
}

/// Whether a server on `own_host` would send the string's password to another host under libpq's default `sslmode`.
pub(crate) fn exposes_password(conninfo: &str, own_host: &str) -> bool {
    let names_mode = conninfo
        .split([' ', '\t', '?', '&'])
        .any(|word| word.split('=').next() == Some("sslmode"));
    let is_own = |host: &Host| match host {
        Host::Tcp(name) => {
            name == own_host
                || name == "localhost"
                || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        #[cfg(unix)]
        Host::Unix(_) => true,
    };
    let stays = conninfo
        .parse::<tokio_postgres::Config>()
        .is_ok_and(|login| {
            login.get_hosts().iter().all(is_own)
                && login.get_hostaddrs().iter().all(IpAddr::is_loopback)
        });
    has_password(conninfo) && !names_mode && !stays
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_exposes_only_a_password_that_leaves_its_host_without_a_mode() {
        for (conninfo, is_exposed) in [
            ("host=db1 password=x", true),
            ("postgresql://u:x@db1/app", true),
            ("host=db1 password=sslmode", true),
            ("host=db1 password=x sslrootcert=ca.pem", true),
            ("host=db2,db1 password=x", true),
            ("host=db1 user=u", false),
            ("host=db2 password=x", false),
            ("host=127.0.0.1 password=x", false),
            ("host=db1 password=x sslmode = prefer", false),
            ("postgresql://u:x@db1/app?sslmode=verify-full", false),
        ] {
            assert_eq!(exposes_password(conninfo, "db2"), is_exposed, "{conninfo}");
        }
    }
}
