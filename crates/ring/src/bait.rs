//! Deliberate bugs, chosen by name at run time through `ANNULUS_BAIT`, to show that the tests would
//! notice them: `cargo x bait` has the list. Here because every crate knows this one.
//!
//! Compiled only with the cargo feature `bait`; a shipped binary cannot be told to misbehave.

/// Whether the bug called `name` is wanted.
#[cfg(feature = "bait")]
#[must_use]
pub fn on(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    CHOSEN
        .get_or_init(|| std::env::var("ANNULUS_BAIT").ok())
        .as_deref()
        == Some(name)
}

/// Never, in what is shipped.
#[cfg(not(feature = "bait"))]
#[must_use]
pub const fn on(_name: &str) -> bool {
    false
}

/// Bait `map-order-in-placement`: as a map that is ordered by chance would give them.
#[cfg(feature = "bait")]
#[allow(clippy::disallowed_types, reason = "the bug is that somebody used one")]
pub(crate) fn in_map_order<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let items: Vec<T> = items.collect();
    if !on("map-order-in-placement") {
        return items.into_iter();
    }
    let map: std::collections::HashMap<usize, T> = items.into_iter().enumerate().collect();
    map.into_values().collect::<Vec<T>>().into_iter()
}

/// As they are.
#[cfg(not(feature = "bait"))]
pub(crate) fn in_map_order<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    items
}

#[cfg(all(test, not(feature = "bait")))]
mod tests {
    #[test]
    fn no_rule_is_left_out_in_what_is_shipped() {
        assert!(!super::on("ack-before-sync") && !super::on("evidence-of-any-life"));
    }
}
