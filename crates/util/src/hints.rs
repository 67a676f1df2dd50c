//! Completes the commands that messages suggest, for both the server and the CLI.
//!
//! Lower layers write the placeholder `RING` when they do not know the ring's name.

/// Separates a rejection from the earlier requests that explain it, which end the message.
pub const EARLIER: &str = "; earlier: ";

/// Replaces the argument `RING` of each backticked `annulus` command in `text`.
#[must_use]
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

#[cfg(test)]
mod tests {
    #[test]
    fn ring_placeholder_is_replaced_only_as_a_whole_command_argument() {
        assert_eq!(
            super::fill("RING : `annulus node drain RING SPRING`, `RING`", "shop"),
            "RING : `annulus node drain shop SPRING`, `RING`"
        );
    }

    #[test]
    fn ring_placeholder_is_replaced_in_every_suggested_command() {
        assert_eq!(
            super::fill(
                "RING `annulus node join RING SPRING`, `annulus status RING`",
                "users"
            ),
            "RING `annulus node join users SPRING`, `annulus status users`"
        );
    }
}
