//! Keeps a password that TLS does not protect on the process's own host.

use std::net::SocketAddr;

use redis::{ConnectionAddr, ConnectionInfo};

use crate::tls::RedisTls;

/// A connection was not opened, because it would have exposed the password.
#[derive(Debug, thiserror::Error)]
#[error(
    "the password would go to another host in plaintext; use rediss://, or on a trusted network pass \
     --insecure-secrets (in Rust, set RedisTls::insecure_secrets)"
)]
pub(crate) struct ExposedPassword;

/// The server's host and port, if a connection to it must stay on this host.
pub(crate) fn confined<'a>(info: &'a ConnectionInfo, tls: &RedisTls) -> Option<(&'a str, u16)> {
    let is_confined = info.redis_settings().password().is_some() && !tls.insecure_secrets;
    match info.addr() {
        ConnectionAddr::Tcp(host, port) if is_confined => Some((host.as_str(), *port)),
        _ => None,
    }
}

/// Those of a name's addresses that belong to this host. Dial them instead of the name, which may resolve
/// differently the next time.
pub(crate) fn own_addresses(
    resolved: impl Iterator<Item = SocketAddr>,
) -> Result<Vec<SocketAddr>, ExposedPassword> {
    let own: Vec<SocketAddr> = resolved
        .filter(|address| annulus_util::is_own_address(address.ip()))
        .collect();
    match own.is_empty() {
        true => Err(ExposedPassword),
        false => Ok(own),
    }
}

#[cfg(test)]
mod tests {
    use redis::IntoConnectionInfo as _;

    use super::*;

    #[test]
    fn only_a_password_without_tls_or_the_opt_in_is_confined() {
        for (url, insecure_secrets, expected) in [
            ("redis://:secret@host:1", false, Some(("host", 1))),
            ("valkey://user:secret@[::1]:1/2", false, Some(("::1", 1))),
            ("redis://:secret@host:1", true, None),
            ("rediss://:secret@host:1", false, None),
            ("redis://host:1", false, None),
            ("unix:///redis.sock?pass=secret", false, None),
        ] {
            let tls = RedisTls {
                insecure_secrets,
                ..RedisTls::default()
            };
            let info = url.into_connection_info().expect(url);
            assert_eq!(confined(&info, &tls), expected, "{url}");
        }
    }
}
