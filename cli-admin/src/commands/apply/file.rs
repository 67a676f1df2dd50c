//! The ring file: its keys, and the checks that need no cluster.

use annulus_membership::Mode as RingMode;
use std::{
    collections::BTreeSet,
    fmt,
    io::{self, Write},
    path::Path,
    str::FromStr,
};

use annulus_ring::{
    Endpoint, HashName, NodeId, RingKind, RingName, Strategy, Zone, node::MAX_WEIGHT,
};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    commands::{plan::projection::Projection, ring::redis},
    exit::{Failure, Result},
    input::config::as_flag,
    input::{
        balance::{Measure, Mode, ROUND_MS},
        values::{millis, parse_duration, token_count},
    },
    output::render::{Render, Wide},
};

const KEYS: &[&str] = &[
    "ring",
    "cluster_id",
    "redis",
    "kind",
    "exclusive",
    "external",
    "slot_bits",
    "hash",
    "seed",
    "hash_tags",
    "safety_window",
    "warm_up",
    "hit_ratio",
    "stop_when_isolated",
    "layout",
    "tokens",
    "rf",
    "w",
    "r",
    "soak",
    "grace",
    "suspect_after",
    "down_after",
    "auto_remove",
    "self_service",
    "balance",
    "balance_every",
    "balance_by",
    "members",
];
const MEMBER_KEYS: &[&str] = &["node", "zone", "weight", "address"];

/// The similarity, from 0 to 1, from which a known name is suggested for an unknown one.
const MIN_SIMILARITY: f64 = 0.6;

/// A ring's settings and members. `None` leaves the ring's value alone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingFile {
    pub ring: RingName,
    pub cluster_id: Option<String>,
    /// Shorthand for other keys, which [`Self::parse`] fills in.
    pub redis: Option<bool>,
    pub kind: Option<String>,
    pub exclusive: Option<bool>,
    pub external: Option<bool>,
    pub slot_bits: Option<u32>,
    pub hash: Option<String>,
    #[serde(default, deserialize_with = "seed")]
    pub seed: Option<Wide>,
    pub hash_tags: Option<bool>,
    pub safety_window: Option<Limit>,
    pub warm_up: Option<Limit>,
    pub hit_ratio: Option<u32>,
    pub stop_when_isolated: Option<bool>,
    pub layout: Option<String>,
    pub tokens: Option<u32>,
    pub rf: Option<u8>,
    pub w: Option<u8>,
    pub r: Option<u8>,
    pub soak: Option<Time>,
    pub grace: Option<Time>,
    pub suspect_after: Option<Time>,
    pub down_after: Option<Time>,
    pub auto_remove: Option<Limit>,
    pub self_service: Option<bool>,
    pub balance: Option<Mode>,
    pub balance_every: Option<Time>,
    pub balance_by: Option<Measure>,
    pub members: Option<Vec<Member>>,
}

/// One entry of `members`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub zone: Option<Zone>,
    pub weight: Option<u32>,
    /// Only on an external ring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Endpoint>,
}

/// A duration in milliseconds, written as in `"10m"`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Time(pub u64);

/// A duration in milliseconds, or `"off"`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Limit(pub Option<u64>);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            (86_400_000, "d"),
            (3_600_000, "h"),
            (60_000, "m"),
            (1_000, "s"),
        ];
        let whole = |(size, _): &(u64, &str)| self.0.is_multiple_of(*size);
        match units.into_iter().find(whole) {
            _ if self.0 == 0 => f.write_str("0s"),
            Some((size, unit)) => write!(f, "{}{unit}", self.0 / size),
            None => write!(f, "{}ms", self.0),
        }
    }
}

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse_duration(&text).map(millis).map(Self)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(ms) => write!(f, "{}", Time(ms)),
            None => f.write_str("off"),
        }
    }
}

impl TryFrom<String> for Limit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        Time::try_from(text).map(|time| Self(Some(time.0)))
    }
}

impl From<Limit> for String {
    fn from(limit: Limit) -> Self {
        limit.to_string()
    }
}

/// Reads a number or a string, because TOML integers end at 2^63 - 1.
fn seed<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Wide>, D::Error> {
    Ok(as_flag(from, u64::from_str)?.map(Wide))
}

/// The name in `known` that `found` may be a misspelling of.
pub fn similar<'a>(found: &str, known: &[&'a str]) -> Option<&'a str> {
    let (nearest, score) = annulus_util::nearest_key(found, known)?;
    (score >= MIN_SIMILARITY).then_some(nearest)
}

fn check_keys(table: &toml::Table, known: &[&str]) -> Result<(), String> {
    let Some(key) = table.keys().find(|key| !known.contains(&key.as_str())) else {
        return Ok(());
    };
    let flag = key.replace('_', "-");
    if ["accept", "allow-drain"].contains(&flag.as_str()) {
        return Err(format!(
            "`{key}` cannot be set in a file; pass --{flag} on the command line"
        ));
    }
    Err(match similar(key, known) {
        Some(nearest) => format!("unknown key `{key}`; did you mean `{nearest}`?"),
        None => format!("unknown key `{key}`; expected one of {}", known.join(", ")),
    })
}

impl RingFile {
    /// Reads the file at `path`, or standard input for `-`.
    pub fn load(path: &Path) -> Result<Self> {
        let (source, text) = if path == Path::new("-") {
            let text = annulus_util::toml_text(io::stdin().lock());
            ("standard input".to_owned(), text)
        } else {
            let text = annulus_util::read_toml_text(path);
            (path.display().to_string(), text)
        };
        let parsed = text
            .map_err(|error| error.to_string())
            .and_then(|text| Self::parse(&text));
        parsed.map_err(|message| {
            Failure::usage(
                format!("{source}: {message}"),
                "correct the file; `annulus apply --help` shows an example",
            )
        })
    }

    /// Parses and checks a file's text.
    pub fn parse(text: &str) -> Result<Self, String> {
        // A syntax error would print a line of the key.
        if text.contains("PRIVATE KEY-----") {
            return Err("it contains a private key".to_owned());
        }
        let describe =
            |error: toml::de::Error| error.to_string().trim_end().replace('\n', "\n    ");
        // Check keys first, so that a misspelled required key is not reported as missing.
        let table: toml::Table = toml::from_str(text).map_err(describe)?;
        check_keys(&table, KEYS)?;
        let members = table.get("members").and_then(toml::Value::as_array);
        for member in members.into_iter().flatten() {
            if let Some(member) = member.as_table() {
                check_keys(member, MEMBER_KEYS).map_err(|error| format!("members: {error}"))?;
            }
        }
        let mut file: Self = toml::from_str(text).map_err(describe)?;
        if file.redis == Some(true) {
            file.expand_redis()?;
        }
        file.check()?;
        Ok(file)
    }

    /// The file for a ring that does not exist yet. On an existing ring, the keys that this adds keep their values.
    pub fn for_new_ring(&self) -> Self {
        let mut file = self.clone();
        if file.redis == Some(true) {
            let rf = *file.rf.get_or_insert(1);
            file.warm_up.get_or_insert(Limit(Some(redis::WARM_UP_MS)));
            file.auto_remove
                .get_or_insert(Limit((rf > 1).then_some(redis::AUTO_REMOVE_MS)));
        } else if file.mode() == RingMode::Cache {
            file.warm_up
                .get_or_insert(Limit(Some(annulus_membership::DEFAULT_WARM_UP_MS)));
        }
        file
    }

    /// Gives the omitted keys that no ring can change the values of `ring create --redis`.
    fn expand_redis(&mut self) -> Result<(), String> {
        self.kind.get_or_insert_with(|| RingKind::Cache.to_string());
        self.exclusive.get_or_insert(false);
        self.hash_tags.get_or_insert(true);
        let problem = if self.kind() != Some(RingKind::Cache) {
            "kind must be \"cache\""
        } else if self.is_exclusive() || self.is_external() {
            "the ring cannot be exclusive or external"
        } else if self.safety_window.is_some_and(|window| window.0.is_some()) {
            "safety_window must be \"off\""
        } else {
            return Ok(());
        };
        Err(format!("redis is true, so {problem}"))
    }

    fn check(&self) -> Result<(), String> {
        fn check_name<T: FromStr<Err: fmt::Display>>(name: Option<&str>) -> Result<(), String> {
            match name.map(T::from_str) {
                Some(Err(error)) => Err(error.to_string()),
                _ => Ok(()),
            }
        }
        check_name::<RingKind>(self.kind.as_deref())?;
        check_name::<HashName>(self.hash.as_deref())?;
        check_name::<Strategy>(self.layout.as_deref())?;
        if let Some(count) = self.tokens {
            token_count(&count.to_string())
                .map_err(|error| format!("tokens is {count}, {error}"))?;
        }
        // The API would read 0 as the default.
        if self.slot_bits == Some(0) {
            return Err("slot_bits is 0, expected 1 or more".to_owned());
        }
        if let Some(every) = self
            .balance_every
            .filter(|time| !ROUND_MS.contains(&time.0))
        {
            let (least, most) = (Time(*ROUND_MS.start()), Time(*ROUND_MS.end()));
            return Err(format!(
                "balance_every is {every}, expected {least} to {most}"
            ));
        }
        if self.is_exclusive() {
            self.check_exclusive()?;
        }
        let mut seen = BTreeSet::new();
        for Member { node, weight, .. } in self.listed() {
            if !seen.insert(node) {
                return Err(format!("member {node} is listed twice"));
            }
            if let Some(weight) = weight.filter(|weight| *weight > MAX_WEIGHT) {
                return Err(format!(
                    "member {node} has weight {weight}, expected at most {MAX_WEIGHT}"
                ));
            }
        }
        Ok(())
    }

    fn check_exclusive(&self) -> Result<(), String> {
        let off = Some(Limit(None));
        let problem = if self.kind() == Some(RingKind::Durable) {
            "kind must be \"cache\""
        } else if self.rf.is_some_and(|rf| rf != 1) {
            "rf must be 1"
        } else if self.safety_window == off {
            "safety_window cannot be \"off\""
        } else if self.warm_up == off {
            "warm_up cannot be \"off\""
        } else {
            return Ok(());
        };
        Err(format!("exclusive is true, so {problem}"))
    }

    /// The kind, if the file names a valid one.
    pub fn kind(&self) -> Option<RingKind> {
        self.kind.as_deref()?.parse().ok()
    }

    /// The mode of a ring that is created from this file.
    pub fn mode(&self) -> RingMode {
        RingMode::of(
            self.kind().unwrap_or_default(),
            self.is_exclusive(),
            self.is_external(),
        )
    }

    /// Whether the file says `exclusive = true`.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive == Some(true)
    }

    /// Whether the file says `external = true`.
    pub fn is_external(&self) -> bool {
        self.external == Some(true)
    }

    /// The members, or none if the key is omitted.
    pub fn listed(&self) -> &[Member] {
        self.members.as_deref().unwrap_or_default()
    }

    /// Describes a ring as it will be once its open changes have ended.
    pub fn of(name: &RingName, ring: &Projection) -> Self {
        let (view, next) = (&ring.view, &ring.next);
        let (hash, seed) = match &view.repartition {
            Some(running) => (&running.hash, running.seed),
            None => (&view.hash, view.seed),
        };
        let (warm_up, balance) = (view.warm_up.as_ref(), view.balance.as_ref());
        let members = next.members.iter().filter_map(|member| {
            let declared = ring.node(&member.node).filter(|_| view.is_external());
            Some(Member {
                node: member.node.parse().ok()?,
                zone: member.zone.parse().ok(),
                weight: Some(member.weight),
                address: declared.and_then(|node| node.endpoint.parse().ok()),
            })
        });
        Self {
            ring: name.clone(),
            cluster_id: None,
            redis: None,
            kind: Some(view.kind.clone()),
            exclusive: Some(view.exclusive),
            external: Some(view.is_external()),
            slot_bits: Some(view.slot_bits),
            hash: Some(hash.clone()),
            seed: Some(seed),
            hash_tags: Some(view.hash_tags),
            safety_window: Some(Limit(view.safety_window_ms.map(|ms| ms.0))),
            warm_up: Some(Limit(warm_up.map(|warm_up| warm_up.limit_ms.0))),
            hit_ratio: Some(warm_up.map_or(0, |warm_up| warm_up.hit_ratio_permille)),
            stop_when_isolated: Some(!view.serve_when_isolated),
            layout: Some(next.layout.clone()),
            tokens: next.tokens,
            rf: next.rf.try_into().ok(),
            w: next.w.try_into().ok(),
            r: next.r.try_into().ok(),
            soak: Some(Time(view.soak_ms.0)),
            grace: Some(Time(view.grace_ms.0)),
            suspect_after: view.suspect_ms.map(|ms| Time(ms.0)),
            down_after: view.down_ms.map(|ms| Time(ms.0)),
            auto_remove: (ring.auto_remove_ms).map(|ms| Limit((ms > 0).then_some(ms))),
            self_service: ring.self_service,
            balance: balance.and_then(|balance| Mode::from_name(balance.mode)),
            balance_every: balance.map(|balance| Time(balance.every_ms.0)),
            balance_by: balance.map(|balance| balance.by).filter(|_| {
                matches!(view.mode(), RingMode::Cache | RingMode::External) && next.rf == 1
            }),
            members: view.founded.then(|| members.collect()),
        }
    }
}

impl Render for RingFile {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut settings = self.clone();
        let members = settings.members.take();
        let text = toml::to_string(&settings).map_err(io::Error::other)?;
        write!(out, "{text}")?;
        let Some(members) = members else {
            return Ok(());
        };
        // One line per member keeps diffs short. Names contain nothing that needs escaping.
        writeln!(out, "\nmembers = [")?;
        for Member {
            node,
            zone,
            weight,
            address,
        } in members
        {
            write!(out, "  {{ node = \"{node}\"")?;
            if let Some(zone) = zone {
                write!(out, ", zone = \"{zone}\"")?;
            }
            if let Some(weight) = weight {
                write!(out, ", weight = {weight}")?;
            }
            if let Some(address) = address {
                write!(out, ", address = \"{address}\"")?;
            }
            writeln!(out, " }},")?;
        }
        writeln!(out, "]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_ring_file_is_named() {
        for (line, expected) in [
            ("grase = '1h'", "did you mean `grace`"),
            ("members = [{ node = 'a', wieght = 1 }]", "mean `weight`"),
            (
                "members = [{ node = 'a' }, { node = 'a' }]",
                "a is listed twice",
            ),
            ("members = [{ node = 'a', weight = 1000001 }]", "at most"),
            ("members = [{ node = 'a b' }]", "use letters"),
            ("accept = true", "pass --accept on the command line"),
            ("allow_drain = ['a']", "pass --allow-drain"),
            ("soak = '10'", "has no unit"),
            ("soak = 'off'", "is not a duration"),
            ("balance = 'auto'", "`off`, `suggest`, `on`"),
            ("balance_every = '1s'", "expected 2s to 1h"),
            ("hash = 'xxh3'", "nearest is"),
            ("layout = 'token'", "unknown layout"),
            ("slot_bits = 0", "1 or more"),
            ("exclusive = true\nkind = 'durable'", "kind must be"),
            ("exclusive = true\nrf = 3", "rf must be 1"),
            ("exclusive = true\nsafety_window = 'off'", "cannot be"),
            ("redis = true\nkind = 'durable'", "kind must be"),
            ("redis = true\nexclusive = true", "cannot be exclusive"),
            ("redis = true\nsafety_window = '5s'", "must be \"off\""),
            ("-----BEGIN PRIVATE KEY-----", "contains a private key"),
        ] {
            let error = RingFile::parse(&format!("ring = 'users'\n{line}")).expect_err(line);
            assert!(error.contains(expected), "{line}: {error}");
        }
        let empty = RingFile::parse("").expect_err("no ring");
        assert!(empty.contains("missing field `ring`"), "{empty}");
    }

    #[test]
    fn every_field_of_a_ring_file_is_a_known_key() {
        let file = RingFile::parse("ring = 'users'").expect("valid");
        let json = serde_json::to_value(file).expect("serializes");
        let fields = json.as_object().expect("an object").keys();
        let fields: BTreeSet<&str> = fields.map(String::as_str).collect();
        assert_eq!(fields, KEYS.iter().copied().collect::<BTreeSet<_>>());
    }

    #[test]
    fn a_printed_duration_reads_back_exactly() {
        for ms in [0, 1, 1_500, 90_000, 5_400_000, 86_400_000, 40 * 86_400_000] {
            assert_eq!(Time::try_from(Time(ms).to_string()), Ok(Time(ms)));
        }
    }
}
