//! The secret that hooks and transfers carry, from `ANNULUS_HOOK_SECRET`.

use http::HeaderValue;
use sha2::{Digest, Sha256};

pub const HEADER: &str = "annulus-hook-secret";

fn listed() -> Vec<Vec<u8>> {
    let text = std::env::var_os("ANNULUS_HOOK_SECRET").unwrap_or_default();
    let secrets = text.as_encoded_bytes().split(|byte| *byte == b',');
    let secrets = secrets
        .map(<[u8]>::trim_ascii)
        .filter(|one| !one.is_empty());
    secrets.map(<[u8]>::to_vec).collect()
}

/// The first secret, if there is one.
pub fn sent() -> Result<Option<HeaderValue>, http::header::InvalidHeaderValue> {
    let first = listed().into_iter().next();
    let mut value = first.map(HeaderValue::try_from).transpose()?;
    value.iter_mut().for_each(|one| one.set_sensitive(true));
    Ok(value)
}

/// The secrets of which a hook needs one. Without any, the hooks are open. It holds digests, so that the time
/// of a comparison reveals nothing.
pub(crate) struct Required(Vec<[u8; 32]>);

impl Required {
    pub(crate) fn from_environment() -> Self {
        let is_optional = std::env::var("ANNULUS_HOOK_SECRET_OPTIONAL").is_ok_and(|it| it == "1");
        let secrets = listed().into_iter().filter(|_| !is_optional);
        Self(secrets.map(|one| Sha256::digest(one).into()).collect())
    }

    pub(crate) fn is_set(&self) -> bool {
        !self.0.is_empty()
    }

    pub(crate) fn accepts(&self, sent: Option<&HeaderValue>) -> bool {
        !self.is_set() || sent.is_some_and(|sent| self.0.contains(&Sha256::digest(sent).into()))
    }
}
