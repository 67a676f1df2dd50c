//! The control-plane runbooks in `docs/operations/`, executed on real processes under load.

mod deployment;
mod identity;
mod old_stamps;
pub(crate) mod procedure;
mod restore;
mod servers;
mod traffic;

/// The ring that the runbooks use.
const RING: &str = "orders";
