//! Keeps web pages, and other HTTP clients that the operator did not expect, away from the API.
//!
//! A browser on an operator's machine can reach loopback addresses, and may hold a client certificate. It marks every
//! POST with `Origin`. `Host` also reveals a page whose own name has been pointed at a loopback address.

use std::{collections::HashMap, net::IpAddr};

use annulus_proto::grpc;
use annulus_security::Gate;
use http::{
    Request,
    header::{HOST, ORIGIN},
    uri::Authority,
};
use tonic::{Code, Status};

use crate::config::Config;

pub(super) struct Guard {
    gate: Gate,
    plaintext: Plaintext,
}

/// Which requests without TLS are served.
enum Plaintext {
    None,
    /// Those for a loopback address, for `localhost` or for this advertised host.
    Local {
        advertised: Option<String>,
    },
    All,
}

impl Guard {
    pub(super) fn new(config: &Config, gate: Gate) -> Self {
        let plaintext = if config.listen.ip().is_loopback() {
            let advertised = config
                .advertise
                .as_ref()
                .and_then(|endpoint| host_of(endpoint.as_str()));
            Plaintext::Local { advertised }
        } else if config.insecure_json {
            Plaintext::All
        } else {
            Plaintext::None
        };
        Self { gate, plaintext }
    }

    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Status> {
        if request.headers().contains_key(ORIGIN) {
            return Err(deny(
                "web pages may not call this API; send no Origin header",
            ));
        }
        if !self.gate.admits_as_plaintext(request.extensions()) {
            return Ok(());
        }
        match &self.plaintext {
            Plaintext::All => Ok(()),
            Plaintext::None => Err(deny(
                "this server takes no JSON calls in plaintext, because it does not listen on a loopback \
                 address; use TLS, or start it with --insecure-json on a trusted network",
            )),
            Plaintext::Local { advertised } => check_host(request, advertised.as_deref()),
        }
    }
}

fn check_host<B>(request: &Request<B>, advertised: Option<&str>) -> Result<(), Status> {
    // HTTP/2 has the host in the URI.
    let authority = request.uri().authority().map(Authority::as_str);
    let found = authority.or_else(|| super::text(request.headers(), HOST.as_str()));
    let found = found.unwrap_or_default();
    let is_local = host_of(found).is_some_and(|host| {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost"
            || Some(host.as_str()) == advertised
            || address.is_ok_and(|address| address.is_loopback())
    });
    if is_local {
        return Ok(());
    }
    Err(deny(&format!(
        "found the host {found:?}, expected localhost, a loopback address or the server's advertised host"
    )))
}

/// The host of `HOST[:PORT]`, in lowercase.
fn host_of(authority: &str) -> Option<String> {
    let authority: Authority = authority.parse().ok()?;
    Some(authority.host().to_ascii_lowercase())
}

fn deny(message: &str) -> Status {
    grpc::error(
        Code::PermissionDenied,
        "AccessDenied",
        message,
        HashMap::new(),
    )
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    fn admits(listen: &str, insecure_json: bool, host: &str) -> bool {
        let config = Config {
            advertise: Some("Annulus.test:7001".parse().unwrap()),
            insecure: true,
            insecure_json,
            ..Config::new(NonZeroU64::MIN, listen.parse().unwrap(), "data")
        };
        let request = Request::post("/").header(HOST, host).body(()).unwrap();
        Guard::new(&config, Gate::default()).check(&request).is_ok()
    }

    #[test]
    fn plaintext_json_on_a_public_address_needs_its_own_setting() {
        for listen in ["0.0.0.0:7001", "[::]:7001", "192.0.2.1:7001"] {
            for host in ["127.0.0.1:7001", "192.0.2.1:7001", "annulus.test:7001"] {
                assert!(!admits(listen, false, host), "{listen} {host}");
                assert!(admits(listen, true, host), "{listen} {host}");
            }
        }
    }

    #[test]
    fn a_loopback_listener_serves_only_local_host_names() {
        for insecure_json in [false, true] {
            let admits = |host| admits("127.0.0.1:7001", insecure_json, host);
            for host in [
                "127.0.0.1:7001",
                "127.0.0.2",
                "[::1]:9",
                "LocalHost:7001",
                "annulus.test",
            ] {
                assert!(admits(host), "{host}");
            }
            for host in [
                "",
                "page.example:7001",
                "localhost.example",
                "127.0.0.1.example",
                "0.0.0.0:7001",
            ] {
                assert!(!admits(host), "{host}");
            }
        }
    }
}
