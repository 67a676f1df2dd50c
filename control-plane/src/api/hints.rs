//! Completes the commands that messages suggest. The rules that write them do not know the ring's name.

/// Replaces the argument `RING` of each backticked `annulus` command in `text`.
pub(super) fn fill(text: &str, ring: &str) -> String {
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

/// Applies [`fill`] to each text.
pub(super) fn fill_all(texts: &[String], ring: &str) -> Vec<String> {
    texts.iter().map(|text| fill(text, ring)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_arguments_of_commands_are_replaced() {
        assert_eq!(
            super::fill("RING : `annulus node drain RING SPRING`, `RING`", "shop"),
            "RING : `annulus node drain shop SPRING`, `RING`"
        );
    }
}
