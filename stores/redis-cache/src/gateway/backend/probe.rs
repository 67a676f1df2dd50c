//! Tests whether a server still admits the gateway.

use std::{io, rc::Rc, time::Duration};

use tokio::time::timeout;

use super::{
    Backend,
    admission::UNFENCED,
    wire::{ErrorReply, Wire},
};
use crate::{
    fence::{FENCE_KEY, HEAD, Head, REVISION_KEY},
    gateway::resp::{self, Protocol},
    plaintext::ExposedPassword,
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a probe, with the reason for a failure.
#[derive(Clone, Debug)]
pub(crate) enum Probe {
    Usable,
    /// New connections are rejected, but one that has logged in before is still open.
    Lingering(String),
    /// The server runs, but the gateway's password, ACL, certificates or database do not fit it.
    Rejected(String),
    /// The server is dead, cut off, busy or without a fence.
    Unavailable(String),
}

impl Backend {
    /// Uses a new connection, because open ones survive a change of password or certificate.
    pub(crate) async fn probe(&self) -> Probe {
        let error = match timeout(PROBE_TIMEOUT, self.read_fence()).await {
            Ok(Ok(())) => return self.failure().map_or(Probe::Usable, Probe::Unavailable),
            Ok(Err(error)) => error,
            Err(_) => io::Error::other(format!("it did not answer within {PROBE_TIMEOUT:?}")),
        };
        if error
            .get_ref()
            .is_some_and(|cause| cause.is::<ExposedPassword>())
        {
            return Probe::Rejected(error.to_string());
        }
        let reply = error
            .get_ref()
            .and_then(|cause| cause.downcast_ref::<ErrorReply>());
        let is_login_rejected = match reply.map(|reply| resp::error_code(&reply.0)) {
            // A user's permissions also apply to its open connections.
            Some(b"NOPERM") => return Probe::Rejected(error.to_string()),
            Some(code) => matches!(code, b"WRONGPASS" | b"NOAUTH" | b"DENIED" | b"ERR"),
            // Every TLS error has this kind.
            None => error.kind() == io::ErrorKind::InvalidData,
        };
        let is_connected = Rc::strong_count(&self.target.links) > 1 && self.failure().is_none();
        match (is_login_rejected, is_connected) {
            (true, true) => Probe::Lingering(error.to_string()),
            (true, false) => Probe::Rejected(error.to_string()),
            (false, _) => Probe::Unavailable(error.to_string()),
        }
    }

    async fn read_fence(&self) -> io::Result<()> {
        let target = &self.target;
        let (mut wire, identity) =
            Wire::connect(&target.context, &target.info, Protocol::Resp2).await?;
        wire.put(&["WATCH", REVISION_KEY]);
        wire.put(&["HGET", FENCE_KEY, HEAD]);
        // The whole fence can be large, so try this permission on a key that is never stored.
        wire.put(&["HGETALL", REVISION_KEY]);
        wire.flush().await?;
        wire.success().await?;
        let head = resp::decode::<String>(&wire.success().await?);
        wire.success().await?;
        match head.and_then(|head| Head::parse(&head)) {
            Some(head) if head.belongs_to(&identity, Some(&target.addressee)) => Ok(()),
            _ => Err(io::Error::other(UNFENCED)),
        }
    }
}
