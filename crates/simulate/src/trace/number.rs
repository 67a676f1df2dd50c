//! Whole numbers as spreadsheets write them, parsed without rounding.

use crate::keys::MAX_SUM;

/// Parses `12`, `12.0`, `12,0`, `1.2e1` or `1 200`, below [`MAX_SUM`].
pub(super) fn parse(text: &str) -> Option<u64> {
    text.parse()
        .ok()
        .or_else(|| decimal(text))
        .filter(|number| *number < MAX_SUM)
}

/// Whether the point or comma could mark either thousands or decimals, as in `1.000`.
pub(super) fn is_ambiguous(text: &str) -> bool {
    text.split(['.', ',']).count() == 2 && is_grouped(text.trim_start_matches('+'), &['.', ','])
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_grouped(text: &str, separators: &[char]) -> bool {
    text.split_once(separators).is_some_and(|(first, rest)| {
        is_digits(first)
            && first.len() <= 3
            && !first.starts_with('0')
            && rest
                .split(separators)
                .all(|group| group.len() == 3 && is_digits(group))
    })
}

fn decimal(text: &str) -> Option<u64> {
    if is_ambiguous(text) {
        return None;
    }
    for separator in [' ', '\u{a0}', '\u{202f}', '\'', ',', '.'] {
        if is_grouped(text, &[separator]) {
            return text.replace(separator, "").parse().ok();
        }
    }
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once(['.', ',']).unwrap_or((mantissa, ""));
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let digits = format!("{whole}{fraction}");
    if !is_digits(&digits) {
        return None;
    }
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    let zeros = u32::try_from(exponent + whole.len() as i64 - significant.len() as i64).ok()?;
    significant
        .parse::<u64>()
        .ok()?
        .checked_mul(10_u64.checked_pow(zeros)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_unambiguous_whole_numbers_are_parsed() {
        for text in [
            "1200",
            "1200.000",
            "1200,0",
            "1.200E+03",
            "12000e-1",
            "1\u{a0}200",
        ] {
            assert_eq!(parse(text), Some(1200), "{text}");
        }
        assert_eq!(parse("0.000"), Some(0));
        assert_eq!(parse("1,200,000"), Some(1_200_000));
        for text in [
            "",
            ".",
            "1.000",
            "1,200",
            "1,200.500",
            "1 2",
            "-1",
            "NaN",
            "1e16",
            "1e999",
            "1.00000000000000001",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
