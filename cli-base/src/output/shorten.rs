//! Bounds error messages, which may quote input or a response of any size.

/// Above gRPC's 16 KiB of headers, so that a slot list in a server's rejection stays whole.
const MAX_MESSAGE_BYTES: usize = 20_000;
const MAX_LINE_BYTES: usize = 1_000;

/// Removes the middle of a very long message. The start names the object, and the end gives the cause.
pub fn shorten(text: &str) -> String {
    without_middle(text, MAX_MESSAGE_BYTES)
}

/// Like [`shorten`], and also shortens each line. For messages that quote the user's input.
pub fn shorten_lines(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    let lines = lines.map(|line| without_middle(line, MAX_LINE_BYTES));
    shorten(&lines.collect::<String>())
}

fn without_middle(text: &str, limit: usize) -> String {
    if text.len() <= limit {
        return text.to_owned();
    }
    let kept = limit / 4;
    let head = (0..=kept).rev().find_map(|end| text.get(..end));
    let tail = (text.len() - kept..text.len()).find_map(|start| text.get(start..));
    [head.unwrap_or_default(), tail.unwrap_or_default()].join(" [...] ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_keeps_its_start_its_end_and_the_lines_around_it() {
        let text = format!("first\nfound {}, expected 1\nlast", "€".repeat(100_000));
        let short = shorten_lines(&text);
        assert!(short.len() < MAX_LINE_BYTES, "{short}");
        assert!(short.starts_with("first\nfound €"), "{short}");
        assert!(short.ends_with("€, expected 1\nlast"), "{short}");
    }

    #[test]
    fn many_short_lines_are_bounded_too() {
        assert!(shorten_lines(&"a\n".repeat(100_000)).len() < MAX_MESSAGE_BYTES);
    }

    #[test]
    fn the_longest_rejection_of_a_server_stays_whole() {
        let slots = "1,".repeat(8 << 10);
        assert_eq!(shorten(&slots), slots);
    }
}
