//! When a certificate chain stops working, and when its renewal is overdue.

use std::time::{Duration, SystemTime};

use crate::certificate::Certificate;

const CERTIFICATE_NOTICE: Duration = Duration::from_secs(14 * 86_400);
const CA_NOTICE: Duration = Duration::from_secs(30 * 86_400);
/// Automated issuers commonly renew with a third of the lifetime left, so a quarter means a stall.
const NOTICE_DIVISOR: u32 = 4;

/// The dates that limit a process's handshakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The earliest expiry of the certificate and the intermediates that link it to a trusted CA.
    pub at: SystemTime,
    /// When the first of them has a quarter of its lifetime left, or 14 days if that is less.
    pub renew_by: SystemTime,
    /// The expiry of the intermediate that determines `renew_by`, if one does.
    pub intermediate_at: Option<SystemTime>,
    /// The expiry of the trusted CA that the certificate chains to. If the CA file has no such
    /// CA, the earliest expiry in that file.
    pub ca_at: SystemTime,
    /// When that CA has a quarter of its lifetime left, or 30 days if that is less.
    pub ca_renew_by: SystemTime,
}

/// The certificates between a leaf and the CA file. Both files may hold others, which limit nothing.
pub(crate) struct Chain<'a> {
    leaf: &'a Certificate,
    pub intermediates: Vec<&'a Certificate>,
    ca: &'a Certificate,
}

impl<'a> Chain<'a> {
    /// Follows names and key IDs, and prefers the issuer that lasts longest. `None` if `roots` is empty.
    pub fn find(
        leaf: &'a Certificate,
        presented: &'a [Certificate],
        roots: &'a [Certificate],
    ) -> Option<Self> {
        let mut unused: Vec<_> = presented.iter().collect();
        let mut intermediates = Vec::new();
        let mut last = leaf;
        let ca = loop {
            let trusted = roots.iter().filter(|root| root.issued(last));
            if let Some(root) = trusted.max_by_key(|root| root.expires_at()) {
                break root;
            }
            let next = (0..unused.len())
                .filter(|&index| unused[index].issued(last))
                .max_by_key(|&index| unused[index].expires_at());
            let Some(index) = next else {
                break roots.iter().min_by_key(|root| root.expires_at())?;
            };
            last = unused.swap_remove(index);
            intermediates.push(last);
        };
        Some(Self {
            leaf,
            intermediates,
            ca,
        })
    }

    pub fn expiry(&self) -> Expiry {
        // The leaf's renewal also replaces its issuers, so a short-lived issuer gets the leaf's notice.
        let renew_by = |certificate: &Certificate, notice: Duration| {
            let lifetime = certificate.lifetime().max(self.leaf.lifetime());
            certificate.expires_at() - notice.min(lifetime / NOTICE_DIVISOR)
        };
        let mut expiry = Expiry {
            at: self.leaf.expires_at(),
            renew_by: renew_by(self.leaf, CERTIFICATE_NOTICE),
            intermediate_at: None,
            ca_at: self.ca.expires_at(),
            ca_renew_by: renew_by(self.ca, CA_NOTICE),
        };
        for &intermediate in &self.intermediates {
            expiry.at = expiry.at.min(intermediate.expires_at());
            let due = renew_by(intermediate, CERTIFICATE_NOTICE);
            if due < expiry.renew_by {
                expiry.renew_by = due;
                expiry.intermediate_at = Some(intermediate.expires_at());
            }
        }
        expiry
    }
}
