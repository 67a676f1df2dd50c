//! What a process needs from its certificate, at startup and on every reload.

use tokio_rustls::rustls::{
    client::verify_server_name, pki_types::ServerName, server::ParsedCertificate,
};

use crate::{
    Role,
    certificate::Usage,
    credentials::Credentials,
    handshake::{Failure, check_role},
};

pub(crate) enum Requirement {
    Role(Vec<Role>),
    Host(ServerName<'static>),
    Name(String),
    Usage(Usage),
    #[cfg(feature = "server")]
    Ring(String),
}

impl Requirement {
    pub fn check(&self, credentials: &Credentials) -> Result<(), String> {
        let identity = &credentials.identity;
        match self {
            Self::Role(roles) => check_role(identity, roles),
            Self::Host(host) => ParsedCertificate::try_from(&credentials.key.cert[0])
                .and_then(|parsed| verify_server_name(&parsed, host))
                .map_err(|error| Failure::from(&error).message),
            Self::Usage(usage) => credentials.certificate.check_usage(*usage),
            Self::Name(name) if identity.name() != name => Err(format!(
                "wrong name: the certificate is for {identity}, expected {name}"
            )),
            #[cfg(feature = "server")]
            Self::Ring(ring) if !identity.covers(ring) => Err(format!(
                "the certificate of {identity} does not cover ring {ring}"
            )),
            _ => Ok(()),
        }
    }
}
