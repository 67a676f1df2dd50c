//! Replaces the placeholder `RING` in the commands that responses and errors suggest.

pub use annulus_control_plane::hints::fill;
use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;

/// Applies [`fill`] to each text in place.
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
