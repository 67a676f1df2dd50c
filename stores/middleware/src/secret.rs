//! The secret that hooks and transfers carry, from `ANNULUS_HOOK_SECRET`.

use http::{HeaderValue, StatusCode, header::InvalidHeaderValue};
use sha2::{Digest, Sha256};

use crate::{Error, error::rejection};

pub const HEADER: &str = "annulus-hook-secret";

const MISSING: &str = "this service has no hook secret; give the sidecars and the services the same ANNULUS_HOOK_SECRET, \
                       or set ANNULUS_HOOK_SECRET_OPTIONAL=1 to let any caller read and delete its state";
const WRONG: &str = "the hook secret is missing or wrong; give the sidecars and the services the same ANNULUS_HOOK_SECRET";
pub(crate) const PLAINTEXT: &str = "the hook secret would go to another host in plaintext; use TLS between services, \
                                    or set ANNULUS_INSECURE_SECRETS=1";

fn is_on(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == "1")
}

/// Whether a transfer may carry the secret to another host without TLS.
pub(crate) fn allows_plaintext() -> bool {
    is_on("ANNULUS_INSECURE_SECRETS")
}

/// The secrets of this process.
pub struct Secrets {
    listed: Vec<Vec<u8>>,
    is_optional: bool,
}

impl Secrets {
    /// `given` takes the place of `ANNULUS_HOOK_SECRET`.
    #[must_use]
    pub fn load(given: Option<&str>) -> Self {
        let text = given.map(Into::into);
        let text = text.or_else(|| std::env::var_os("ANNULUS_HOOK_SECRET"));
        let text = text.unwrap_or_default();
        let listed = text
            .as_encoded_bytes()
            .split(|byte| *byte == b',')
            .map(<[u8]>::trim_ascii)
            .filter(|secret| !secret.is_empty());
        Self {
            listed: listed.map(<[u8]>::to_vec).collect(),
            is_optional: is_on("ANNULUS_HOOK_SECRET_OPTIONAL"),
        }
    }

    /// The first secret, if there is one.
    pub fn sent(&self) -> Result<Option<HeaderValue>, InvalidHeaderValue> {
        let first = self.listed.first().map(Vec::as_slice);
        let mut value = first.map(HeaderValue::from_bytes).transpose()?;
        if let Some(header) = &mut value {
            header.set_sensitive(true);
        }
        Ok(value)
    }

    /// False if `ANNULUS_HOOK_SECRET_OPTIONAL` is `1`.
    #[must_use]
    pub fn are_required(&self) -> bool {
        !self.is_optional
    }

    /// Fails unless a hook with this secret may run. It compares digests, so that its time reveals nothing.
    pub(crate) fn check(&self, sent: Option<&HeaderValue>) -> Result<(), Error> {
        let sent = sent.map(Sha256::digest);
        let mut digests = self.listed.iter().map(Sha256::digest);
        if self.is_optional || digests.any(|digest| Some(digest) == sent) {
            return Ok(());
        }
        let reason = if self.listed.is_empty() {
            MISSING
        } else {
            WRONG
        };
        Err(rejection(StatusCode::FORBIDDEN, reason))
    }
}
