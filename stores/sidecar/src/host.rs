//! Whether an address is on this host or pod.

use annulus_util::is_own_address;

/// Whether `address`, a `HOST:PORT`, resolves to any address of another host.
pub(crate) async fn is_elsewhere(address: &str) -> std::io::Result<bool> {
    let mut found = tokio::net::lookup_host(address).await?;
    Ok(found.any(|found| !is_own_address(found.ip())))
}
