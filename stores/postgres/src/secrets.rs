//! Keeps a password from crossing hosts in plaintext, or from reaching an unverified server, unless the user chose that.

use std::net::IpAddr;

use annulus_util::is_own_address;
use tokio_postgres::config::Host;

use crate::{Error, TablesFile, connect::split_address};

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
        let found = tokio::net::lookup_host(split_address(address)?).await;
        let found = found.map_err(|error| Error::Connect {
            address: address.to_owned(),
            reason: error.to_string(),
        })?;
        let ips: Vec<IpAddr> = found.map(|socket| socket.ip()).collect();
        if !ips.is_empty() && ips.iter().copied().all(is_own_address) {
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
