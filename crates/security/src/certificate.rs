//! Reads fields of an X.509 certificate. Verification is left to rustls.

use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use x509_cert::{
    TbsCertificate,
    der::{Decode as _, oid::ObjectIdentifier},
    ext::pkix::{
        AuthorityKeyIdentifier, ExtendedKeyUsage, SubjectAltName, SubjectKeyIdentifier,
        name::GeneralName,
    },
};

use crate::{Identity, identity::SCHEME};

/// An extended key usage.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    name: &'static str,
    oid: ObjectIdentifier,
}

impl Usage {
    pub const SERVER: Self = Self {
        name: "serverAuth",
        oid: ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1"),
    };
    pub const CLIENT: Self = Self {
        name: "clientAuth",
        oid: ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2"),
    };
}

#[derive(Clone)]
pub(crate) struct Certificate(pub TbsCertificate);

impl Certificate {
    pub fn parse(der: &[u8]) -> Result<Self, String> {
        x509_cert::Certificate::from_der(der)
            .map(|parsed| Self(parsed.tbs_certificate().clone()))
            .map_err(|error| format!("malformed certificate: {error}"))
    }

    pub fn expires_at(&self) -> SystemTime {
        self.0.validity().not_after.to_system_time()
    }

    pub fn lifetime(&self) -> Duration {
        let start = self.0.validity().not_before.to_system_time();
        self.expires_at().duration_since(start).unwrap_or_default()
    }

    /// Whether `other` names this certificate as its issuer. The signature is not checked.
    pub fn issued(&self, other: &Self) -> bool {
        if self.0.subject() != other.0.issuer() {
            return false;
        }
        // A rotated CA often keeps its name.
        let own = self
            .0
            .get_extension::<SubjectKeyIdentifier>()
            .ok()
            .flatten();
        let named = other
            .0
            .get_extension::<AuthorityKeyIdentifier>()
            .ok()
            .flatten();
        own.zip(named.and_then(|(_, named)| named.key_identifier))
            .is_none_or(|((_, own), named)| own.0 == named)
    }

    /// A certificate without the extension allows every usage.
    pub fn check_usage(&self, usage: Usage) -> Result<(), String> {
        match self.0.get_extension::<ExtendedKeyUsage>() {
            Ok(Some((_, allowed))) if !allowed.0.contains(&usage.oid) => Err(format!(
                "the certificate lacks the extended key usage {}",
                usage.name
            )),
            _ => Ok(()),
        }
    }

    pub fn check_dates(&self) -> Result<(), String> {
        let start = self.0.validity().not_before.to_system_time();
        if SystemTime::now() < start {
            let start = format_rfc3339_seconds(start);
            return Err(format!("the certificate is not valid until {start}"));
        }
        check_expiry(self.expires_at())
    }

    pub fn identity(&self) -> Result<Identity, String> {
        let extension = self
            .0
            .get_extension::<SubjectAltName>()
            .map_err(|error| format!("malformed subject alternative names: {error}"))?;
        let names = extension.iter().flat_map(|(_, names)| &names.0);
        let uris: Vec<_> = names
            .filter_map(|name| match name {
                GeneralName::UniformResourceIdentifier(uri) => Some(uri.as_str()),
                _ => None,
            })
            .filter(|uri| uri.starts_with(SCHEME))
            .collect();
        match uris[..] {
            [uri] => uri
                .parse()
                .map_err(|error| format!("the certificate has an {error}")),
            _ => Err(format!(
                "the certificate has {} URI SANs of the form {SCHEME}ROLE/NAME, expected 1",
                uris.len()
            )),
        }
    }
}

pub(crate) fn check_expiry(expires_at: SystemTime) -> Result<(), String> {
    if SystemTime::now() > expires_at {
        let end = format_rfc3339_seconds(expires_at);
        return Err(format!("the certificate expired at {end}"));
    }
    Ok(())
}
