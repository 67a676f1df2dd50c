//! Parsers for numbers, addresses, durations and sizes.

use std::{net::SocketAddr, str::FromStr, time::Duration};

use annulus_ring::ClusterId;
use bytesize::ByteSize;

use crate::exit::{Failure, Result};

/// Parses a number of at least 1. The API would silently treat 0 as the default.
pub fn from_one<T: FromStr + PartialEq + From<u8>>(text: &str) -> Result<T, String> {
    // `T` is an unsigned integer of at most 64 bits.
    let max = u64::MAX >> (64 - 8 * size_of::<T>());
    match text.parse::<T>() {
        Ok(number) if number != T::from(0) => Ok(number),
        Ok(_) | Err(_) => Err(format!("expected a number, 1 or more and at most {max}")),
    }
}

/// Parses the ID of a change, in whose place users tend to write a node's name.
pub fn change_id(text: &str) -> Result<u64, &'static str> {
    text.parse()
        .map_err(|_| "expected a change's number; `annulus change list RING` shows them")
}

/// Parses a duration that is not zero.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if timeout.is_zero() {
        return Err("the timeout must not be zero; try 10s or 500ms".to_owned());
    }
    Ok(timeout)
}

/// Parses a whole cluster ID. `annulus status` shows only its first digits.
pub fn parse_cluster_id(text: &str) -> Result<ClusterId, String> {
    annulus_proto::grpc::parse_cluster_id(text).ok_or_else(|| {
        "expected 32 hexadecimal digits, the whole ID, from the last line of `annulus cluster status`".to_owned()
    })
}

/// Parses an `IP:PORT` address to listen on. Host names are not allowed.
pub fn parse_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        let example = match text.rsplit_once(':') {
            Some(("localhost", port)) => format!("127.0.0.1:{port}"),
            _ => "127.0.0.1:7001".to_owned(),
        };
        format!("expected IP:PORT, such as {example}; cannot listen on a host name")
    })
}

/// Parses a `host:port` address to connect to or advertise. The port must not be 0.
///
/// # Errors
/// [`crate::exit::Kind::Usage`], naming `flag`.
pub fn endpoint(text: &str, flag: &str) -> Result<annulus_ring::Endpoint> {
    annulus_ring::Endpoint::new(text.trim())
        .map_err(|error| Failure::usage(format!("{flag}: {error}"), "write host:port"))
}

/// The nonempty items of comma-separated lists, without surrounding spaces.
pub fn items(lists: &[String]) -> impl Iterator<Item = &str> {
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Parses one item of a comma-separated list.
pub fn trimmed<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim().parse()
}

/// Parses one or more endpoints. Errors name `source`, a flag or a configuration key.
pub fn endpoints(lists: &[String], source: &str) -> Result<Vec<annulus_ring::Endpoint>> {
    if items(lists).next().is_none() {
        return Err(Failure::usage(
            format!("{source} is empty"),
            "write host:port",
        ));
    }
    items(lists).map(|text| endpoint(text, source)).collect()
}

/// Parses a duration such as `250ms`, `1h30m` or `7d`.
///
/// # Errors
/// The unit is missing or unknown, or the value is not a whole number of milliseconds below 2^64.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.parse::<u64>().is_ok() {
        return Err(format!("{text:?} has no unit; write {text}s or {text}ms"));
    }
    // humantime reads `M` as months.
    if text.contains('M') {
        return Err(format!(
            "{text:?} is ambiguous; write m for minutes or d for days"
        ));
    }
    let duration = humantime::parse_duration(text)
        .map_err(|_| format!("{text:?} is not a duration such as 250ms, 10s, 1h30m or 7d"))?;
    if u64::try_from(duration.as_millis()).is_err() {
        return Err(format!("{text:?} is too long"));
    }
    // The API takes milliseconds, and rounding down to 0 would turn a setting off.
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(format!("{text:?} is not a whole number of milliseconds"));
    }
    Ok(duration)
}

/// Converts a duration to milliseconds, the API's unit.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a number of bytes such as `4096`, `50MB` or `1.5GiB`.
pub fn parse_size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    // bytesize ignores case, so it would read megabits as megabytes.
    if text.ends_with('b') && text.contains(char::is_uppercase) {
        return Err(format!(
            "{text:?} looks like bits; give bytes, such as 50MB"
        ));
    }
    let ByteSize(bytes) = text
        .parse()
        .map_err(|_| format!("{text:?} is not a size such as 4096, 50MB or 1GiB"))?;
    // bytesize saturates and rounds down, and 0 often means unlimited.
    let saturated = bytes == u64::MAX && text.parse::<u64>().is_err();
    let vanished = bytes == 0 && text.contains(|c| matches!(c, '1'..='9'));
    T::try_from(bytes)
        .ok()
        .filter(|_| !saturated && !vanished)
        .ok_or_else(|| format!("{text:?} is out of range"))
}

/// Parses bytes per second: a size, with or without `/s`.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    parse_size(text.strip_suffix("/s").unwrap_or(text))
}

/// Like [`parse_rate`], but rejects 0.
pub fn parse_nonzero_rate(text: &str) -> Result<u64, String> {
    match parse_rate(text)? {
        0 => Err("expected 1 or more bytes per second".to_owned()),
        rate => Ok(rate),
    }
}

/// Rewrites `SIZE` or `MIN..MAX` in plain bytes.
pub fn parse_size_range(text: &str) -> Result<String, String> {
    let ends = text
        .splitn(2, "..")
        .map(|end| parse_size::<u64>(end.trim()).map(|bytes| bytes.to_string()));
    Ok(ends.collect::<Result<Vec<_>, _>>()?.join(".."))
}

/// Parses the token count of a node of weight 100.
pub fn token_count(text: &str) -> Result<u32, String> {
    let limit = annulus_ring::strategy::MAX_TOKEN_COUNT;
    let count = text
        .parse()
        .ok()
        .filter(|count| (1..=limit).contains(count));
    count.ok_or_else(|| format!("expected a token count from 1 to {limit}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_is_rejected_as_a_listen_address() {
        let output = parse_address("localhost:7009").expect_err("a name");
        assert!(
            output.contains("IP:PORT, such as 127.0.0.1:7009"),
            "{output}"
        );
    }

    #[test]
    fn durations_require_a_valid_unit() {
        for (text, ms) in [
            ("0s", 0),
            ("250ms", 250),
            ("10s", 10_000),
            ("5m", 300_000),
            ("24h", 86_400_000),
            ("1h30m", 5_400_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!(parse_duration(text).map(millis), Ok(ms), "{text}");
        }
        for bad in [
            "",
            "0",
            "10",
            "s",
            "-1s",
            "500us",
            "1M",
            "9999999999999999h",
            "99999999999999999s",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_and_rates_may_carry_a_unit() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("18446744073709551615", u64::MAX),
            ("50MB", 50_000_000),
            ("50MB/s", 50_000_000),
            ("1.5KiB", 1536),
        ] {
            assert_eq!(parse_rate(text), Ok(bytes), "{text}");
        }
        for bad in ["", "MB", "-1", "5 apples", "1Mb/s", "0.5B", "99999999999TB"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
        assert!(parse_nonzero_rate("0MB").is_err());
        assert_eq!(parse_size_range("100..2KiB").as_deref(), Ok("100..2048"));
    }
}
