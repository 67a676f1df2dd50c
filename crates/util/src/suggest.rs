//! Suggestions for misspelled configuration keys.

use strsim::normalized_damerau_levenshtein as similarity;

/// Longer text is no misspelling, and comparing it would take seconds.
const MAX_KEY_BYTES: usize = 256;

/// The known key most like `found`, and their similarity from 0 to 1.
/// A dotted key also matches by its last part, for a key that was put outside its table.
#[must_use]
pub fn nearest_key<'a>(found: &str, known: &[&'a str]) -> Option<(&'a str, f64)> {
    if found.len() > MAX_KEY_BYTES {
        return None;
    }
    let scored = known.iter().map(|key| {
        let bare = key.rsplit('.').next().unwrap_or(key);
        (*key, similarity(found, key).max(similarity(found, bare)))
    });
    scored.max_by(|a, b| a.1.total_cmp(&b.1))
}
