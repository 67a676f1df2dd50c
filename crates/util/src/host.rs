//! Whether traffic to an address stays on this host.

use std::net::{IpAddr, UdpSocket};

/// Whether `ip` belongs to this process's own host or pod, so that traffic to it crosses no network.
///
/// It asks the kernel which source address it would use, and sends no packet. Binding to `ip` would not do,
/// because `ip_nonlocal_bind` lets a process bind to any address.
#[must_use]
pub fn is_own_address(ip: IpAddr) -> bool {
    const ANY_PORT: u16 = 9;
    let ip: IpAddr = ip.to_canonical();
    let unspecified: IpAddr = match ip {
        IpAddr::V4(_) => IpAddr::from([0; 4]),
        IpAddr::V6(_) => IpAddr::from([0u16; 8]),
    };
    ip.is_loopback()
        || ip.is_unspecified()
        || UdpSocket::bind((unspecified, 0)).is_ok_and(|socket| {
            socket.connect((ip, ANY_PORT)).is_ok()
                && socket.local_addr().is_ok_and(|source| source.ip() == ip)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_local_in_every_spelling() {
        for ip in ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1"] {
            assert!(is_own_address(ip.parse().unwrap()), "{ip}");
        }
    }
}
