//! Replaces the placeholder `RING` in the commands that responses and errors suggest.

use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;
pub use annulus_util::hints::fill;

/// Applies [`fill()`] to each text in place.
pub fn fill_all<'a>(texts: impl IntoIterator<Item = &'a mut String>, ring: &str) {
    for text in texts {
        *text = fill(text, ring);
    }
}

/// The notes of a response, ready to print.
pub fn notes(response: &MutationResponse, ring: &RingName) -> Vec<String> {
    response
        .notes
        .iter()
        .map(|note| fill(note, ring.as_str()))
        .collect()
}

/// The next step after the leader has aborted a change that `command` repeats.
pub fn unreadable_advice(command: &str) -> String {
    format!(
        "no moving key was lost; resolve the cause and repeat the change, or drop such keys with `{command}`"
    )
}
