//! Roles, and the URI that names a certificate's holder.

use std::{fmt, str::FromStr};

use annulus_ring::NodeId;

use crate::Error;

pub(crate) const SCHEME: &str = "annulus://";

/// What an identity may do. [`crate::policy`] has the rule for each RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Reads status and watches rings.
    Viewer,
    /// Watches rings, and reads and writes data.
    Client,
    /// A data node. The identity's name is its node ID.
    Node,
    /// A viewer that also changes rings and nodes.
    Operator,
    /// An operator that also manages servers, backups and access.
    Admin,
    /// A control-plane server.
    Server,
    /// Watches rings and republishes them.
    Relay,
    /// Saves the servers' backups, and exports data.
    Backup,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 8] = [
        Self::Viewer,
        Self::Client,
        Self::Node,
        Self::Operator,
        Self::Admin,
        Self::Server,
        Self::Relay,
        Self::Backup,
    ];

    /// The name used in certificates.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Client => "client",
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Server => "server",
            Self::Relay => "relay",
            Self::Backup => "backup",
        }
    }

    /// Whether the role accepts connections, so that its certificate needs host names.
    #[must_use]
    pub fn listens(self) -> bool {
        matches!(self, Self::Node | Self::Server | Self::Relay)
    }

    pub(crate) fn list(roles: &[Self]) -> String {
        let names: Vec<_> = roles.iter().map(|role| role.as_str()).collect();
        match names.split_last() {
            Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
            _ => names.concat(),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let expected = "viewer, client, node, operator, admin, server, relay or backup";
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| Error::invalid("role", text, expected))
    }
}

/// The holder of a certificate, from the URI SAN `annulus://ROLE/NAME[?ring=A&ring=B]`.
///
/// It displays as `ROLE/NAME`, the form used in revocations, quotas and the audit trail.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    role: Role,
    principal: String,
    rings: Vec<String>,
}

pub(crate) fn check_name<'a>(what: &'static str, name: &'a str) -> Result<&'a str, Error> {
    let expected = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit";
    NodeId::new(name).map_err(|_| Error::invalid(what, name, expected))?;
    Ok(name)
}

impl Identity {
    /// An identity limited to `rings`, or valid for every ring if `rings` is empty.
    ///
    /// # Errors
    /// A malformed name, or a ring limit on a server.
    pub fn new(
        role: Role,
        name: &str,
        rings: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Self, Error> {
        let principal = format!("{role}/{}", check_name("name", name)?);
        let mut rings = rings
            .into_iter()
            .map(|ring| check_name("ring", ring.as_ref()).map(str::to_owned))
            .collect::<Result<Vec<_>, _>>()?;
        rings.sort();
        rings.dedup();
        if let (Role::Server, Some(ring)) = (role, rings.first()) {
            return Err(Error::invalid(
                "ring limit",
                ring,
                "none, because a server holds every ring",
            ));
        }
        Ok(Self {
            role,
            principal,
            rings,
        })
    }

    /// An identity that is valid for every ring.
    ///
    /// # Errors
    /// A malformed name.
    pub fn named(role: Role, name: &str) -> Result<Self, Error> {
        Self::new(role, name, None::<&str>)
    }

    /// The role.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// The name, without the role.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.principal[self.role.as_str().len() + 1..]
    }

    /// The rings that the identity is limited to. Empty means every ring.
    #[must_use]
    pub fn rings(&self) -> &[String] {
        &self.rings
    }

    /// Whether the identity may use `ring`.
    #[must_use]
    pub fn covers(&self, ring: &str) -> bool {
        self.rings.is_empty() || self.rings.iter().any(|own| own == ring)
    }

    /// The URI SAN.
    #[must_use]
    pub fn uri(&self) -> String {
        if self.rings.is_empty() {
            return format!("{SCHEME}{self}");
        }
        format!("{SCHEME}{self}?ring={}", self.rings.join("&ring="))
    }

    pub(crate) fn principal(&self) -> &str {
        &self.principal
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.principal)
    }
}

impl FromStr for Identity {
    type Err = Error;

    /// The scheme is optional. Unknown parameters are errors, so a typo cannot widen access.
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || {
            Error::invalid(
                "identity",
                text,
                "ROLE/NAME or annulus://ROLE/NAME[?ring=A&ring=B]",
            )
        };
        let mut parts = text.strip_prefix(SCHEME).unwrap_or(text).splitn(2, '?');
        let (role, name) = parts
            .next()
            .and_then(|path| path.split_once('/'))
            .ok_or_else(invalid)?;
        let rings: Option<Vec<_>> = parts
            .flat_map(|query| query.split('&'))
            .map(|pair| pair.strip_prefix("ring="))
            .collect();
        Self::new(role.parse()?, name, rings.ok_or_else(invalid)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_round_trips_through_its_uri() {
        let uri = "annulus://node/n1?ring=a&ring=b";
        let identity: Identity = uri.parse().unwrap();
        assert_eq!(identity.uri(), uri);
        assert_eq!(identity.name(), "n1");
        assert_eq!(identity.to_string(), "node/n1");
        assert!(identity.covers("b") && !identity.covers("ab") && !identity.covers(""));
    }

    #[test]
    fn a_malformed_identity_is_rejected() {
        for text in [
            "",
            "admin",
            "admin/",
            "root/a",
            "admin/a/b",
            "admin/a?",
            "admin/a?ring=",
            "admin/a?rings=r",
            "admin/a?ring=r,s",
            "server/a?ring=r",
            "spiffe://admin/a",
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }
}
