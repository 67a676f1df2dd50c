//! Lower layers write `RING` in a hinted command when they do not know the ring's name.

use annulus_proto::v1::MutationResponse;
use annulus_ring::RingName;

/// Replaces the word `RING` between backticks with `ring`.
pub fn fill(text: &str, ring: &str) -> String {
    let parts = text.split('`').map(|part| {
        if !part.starts_with("annulus ") {
            return part.to_owned();
        }
        let words = part
            .split(' ')
            .map(|word| if word == "RING" { ring } else { word });
        words.collect::<Vec<_>>().join(" ")
    });
    parts.collect::<Vec<_>>().join("`")
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_placeholder_in_a_command_is_replaced() {
        assert_eq!(
            fill(
                "RING `annulus node join RING SPRING`, `annulus status RING`",
                "users"
            ),
            "RING `annulus node join users SPRING`, `annulus status users`"
        );
    }
}
