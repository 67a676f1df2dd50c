//! Rejects advertised addresses that no peer could ever dial.

use std::net::{IpAddr, SocketAddr};

use annulus_ring::Endpoint;

use crate::{
    exit::{Failure, Result},
    input::values,
};

/// Parses `--advertise`. Names are not resolved: their DNS records may appear only after the start.
pub fn parse(text: &str) -> Result<Endpoint> {
    let endpoint = values::endpoint(text, "--advertise")?;
    match problem(endpoint.as_str()) {
        None => Ok(endpoint),
        Some(problem) => Err(Failure::usage(
            format!("--advertise: peers cannot connect to {endpoint}: {problem}"),
            "advertise one address of this host, such as 10.0.0.5:7101, [fd00::5]:7101 or n1.example.com:7101",
        )),
    }
}

/// Why no peer could dial `endpoint`, if that is certain.
pub fn problem(endpoint: &str) -> Option<&'static str> {
    if let Ok(address) = endpoint.parse::<SocketAddr>() {
        return match address.ip().to_canonical() {
            ip if ip.is_unspecified() => Some("it is a wildcard address"),
            ip if ip.is_multicast() => Some("it is a multicast address"),
            IpAddr::V4(ip) if ip.is_broadcast() => Some("it is a broadcast address"),
            _ => None,
        };
    }
    let (host, _) = endpoint.rsplit_once(':')?;
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name = host
        .strip_suffix('.')
        .unwrap_or(host)
        .split('.')
        .all(is_label);
    // Digits without dots can be a valid name: Docker's default host name is twelve hexadecimal digits.
    let is_bad_ip = host == "0"
        || (host.contains('.')
            && host
                .bytes()
                .all(|byte| byte.is_ascii_digit() || byte == b'.'));
    (!is_name || is_bad_ip).then_some("the host is not a valid name or IP address")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dialable_addresses_are_accepted() {
        for good in [
            "10.0.0.5:1",
            "[::1]:1",
            " n_1.example.com.:1 ",
            "localhost:1",
        ] {
            assert!(parse(good).is_ok(), "{good}");
        }
        for bad in [
            "0.0.0.0:1",
            "0:1",
            "[::]:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
            "::1:1",
            "10.0.0.256:1",
            "$(POD_IP):1",
            "a:1,b:1",
            "a..b:1",
            "a:0",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
