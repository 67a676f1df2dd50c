//! Number formatting for reports.

pub use annulus_util::grouped;

/// Formats a fraction as a percentage.
#[must_use]
pub fn percent(part: f64) -> String {
    format!("{:.2} %", part * 100.0)
}

/// Formats a ratio with three decimals, or a dash for `None`.
#[must_use]
pub fn ratio(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.3}"))
}
