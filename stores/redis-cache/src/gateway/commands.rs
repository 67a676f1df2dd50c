//! What the servers' `COMMAND` says about each command: its arity, its effect and where its keys are.

use std::{collections::HashMap, rc::Rc};

use bytes::Bytes;
use redis::{FromRedisValue, Value};
use smallvec::SmallVec;

use super::{
    failure::Failure,
    resp::{self, quoted},
};

const BLOCKS: &str = "it blocks a shared connection";
const NO_KEY: &str = "it names no key";
const STATEFUL: &str = "it needs a connection of its own";
const ADMINISTERS: &str = "it administers a server";
const HIDDEN_KEYS: &str = "it uses keys that it does not name";
const OTHER_DATABASE: &str = "it uses another database";
const STANDALONE: &str = "clients must use standalone mode";
const FUNCTIONS: &str = "functions are not loaded on the servers";

pub(crate) type Keys = SmallVec<Bytes, 1>;

#[derive(Debug)]
pub(super) struct Spec {
    /// In lower case. That of a subcommand is `command|subcommand`.
    pub name: String,
    /// The number of words, or its negated minimum.
    arity: i64,
    pub writes: bool,
    refusal: Option<&'static str>,
    places: Vec<Place>,
    /// Whether the command is invalid without a key.
    needs_key: bool,
    subcommands: Table,
}

/// A key specification.
#[derive(Debug)]
struct Place {
    /// The index of the first argument, or the one from which `keyword` is searched.
    start: usize,
    keyword: Option<String>,
    extent: Extent,
    step: usize,
}

#[derive(Debug)]
enum Extent {
    /// Up to this many arguments after the first.
    Fixed(usize),
    /// All but the last `spare` arguments, or that part of them which `share` divides off.
    Rest { spare: usize, share: usize },
    /// The offsets of the number of keys, and of the first one.
    Counted { count: usize, first: usize },
}

#[derive(Debug, Default)]
pub(crate) struct Table(HashMap<Vec<u8>, Rc<Spec>>);

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the commands in a reply to `COMMAND`, unless they are known.
    pub(super) fn learn(&mut self, entries: &Value) {
        let specs = entries.as_sequence().unwrap_or_default().iter();
        for spec in specs.filter_map(Spec::parse) {
            let word = spec.name.rsplit('|').next().unwrap_or_default();
            self.0.entry(word.into()).or_insert_with(|| spec.into());
        }
    }

    /// The command in `args`, whose first word is `name` in lower case, unless the gateway refuses it.
    pub(super) fn find(&self, name: &[u8], args: &[Bytes]) -> Result<&Spec, Failure> {
        let found = self.0.get(name);
        let mut spec = found.ok_or_else(|| Failure::unknown_command(args))?;
        if let (false, Some(word)) = (spec.subcommands.is_empty(), args.get(1)) {
            let found = spec.subcommands.0.get(&word.to_ascii_lowercase());
            spec = found.ok_or_else(|| {
                let (word, name) = (quoted(word), spec.name.to_uppercase());
                Failure::Refused(format!("ERR unknown subcommand '{word}'. Try {name} HELP."))
            })?;
        }
        let (given, needed) = (args.len() as u64, spec.arity.unsigned_abs());
        if given < needed || (spec.arity > 0 && given > needed) {
            return Err(Failure::arity(&spec.name));
        }
        match spec.refusal.or_else(|| refusal_of_options(spec, args)) {
            Some(reason) => Err(Failure::unsupported(&spec.name, reason)),
            None => Ok(spec),
        }
    }
}

impl Spec {
    fn parse(entry: &Value) -> Option<Self> {
        let [name, arity, flags, _, _, _, groups, _, places, children, ..] = entry.as_sequence()?
        else {
            return None;
        };
        let name = convert::<String>(name)?.to_lowercase();
        let flags = [convert::<Vec<String>>(flags)?, convert(groups)?].concat();
        let has = |flag: &str| flags.iter().any(|known| known == flag);
        let parsed = Vec::from_iter(places.as_sequence()?.iter().map(Place::parse));
        let is_sort = matches!(&name[..], "sort" | "sort_ro");
        let refusal = match &name[..] {
            "move" | "migrate" | "swapdb" => Some(OTHER_DATABASE),
            "readwrite" | "asking" => Some(STANDALONE),
            _ if name.starts_with("cluster|") => Some(STANDALONE),
            "wait" | "waitaof" => Some(BLOCKS),
            "fcall" | "fcall_ro" => Some(FUNCTIONS),
            "watch" | "unwatch" | "client|tracking" | "client|caching" | "client|reply" => {
                Some(STATEFUL)
            }
            _ if has("pubsub") || has("@pubsub") => Some(STATEFUL),
            _ if has("admin") || has("asking") => Some(ADMINISTERS),
            // These block only with an option.
            _ if has("blocking") && !name.starts_with("xread") => Some(BLOCKS),
            _ if parsed.iter().any(Option::is_none) && !is_sort => Some(HIDDEN_KEYS),
            _ => None,
        };
        let mut subcommands = Table::default();
        subcommands.learn(children);
        Some(Self {
            arity: convert(arity)?,
            writes: !has("readonly"),
            refusal,
            needs_key: !parsed.is_empty() && !has("no_mandatory_keys"),
            places: parsed.into_iter().flatten().collect(),
            subcommands,
            name,
        })
    }

    /// The keys in `args`, which has the right length. There is at least one.
    pub(super) fn keys(&self, args: &[Bytes]) -> Result<Keys, Failure> {
        let mut keys = Keys::new();
        let is_valid = (self.places.iter()).all(|place| place.find(args, &mut keys).is_some());
        if self.name == "sort" {
            let stores = sort_options(args).filter(|(name, _)| name.eq_ignore_ascii_case(b"store"));
            keys.extend(stores.map(|(_, key)| key.clone()));
        }
        if keys.is_empty() {
            if is_valid && !self.needs_key {
                return Err(Failure::unsupported(&self.name, NO_KEY));
            }
            // Any server rejects the command, in its own words and at the right point of a transaction.
            keys.push(Bytes::new());
        }
        Ok(keys)
    }
}

/// The options of `SORT` that take a key or a pattern.
fn sort_options(args: &[Bytes]) -> impl Iterator<Item = (&Bytes, &Bytes)> {
    let mut rest = args.iter().skip(2);
    std::iter::from_fn(move || {
        let names = [&b"by"[..], b"get", b"store"];
        let name = rest.find(|word| names.iter().any(|name| word.eq_ignore_ascii_case(name)))?;
        Some((name, rest.next()?))
    })
}

fn refusal_of_options(spec: &Spec, args: &[Bytes]) -> Option<&'static str> {
    let has = |from: usize, option: &[u8]| {
        let mut options =
            (args.iter().skip(from)).take_while(|word| !word.eq_ignore_ascii_case(b"streams"));
        options.any(|word| word.eq_ignore_ascii_case(option))
    };
    match &spec.name[..] {
        "xread" => has(1, b"block").then_some(BLOCKS),
        "xreadgroup" => has(4, b"block").then_some(BLOCKS),
        "copy" => has(3, b"db").then_some(OTHER_DATABASE),
        "sort" | "sort_ro" => sort_options(args)
            .any(|(name, value)| !name.eq_ignore_ascii_case(b"store") && value.contains(&b'*'))
            .then_some(HIDDEN_KEYS),
        _ => None,
    }
}

impl Place {
    /// `None` if the server cannot say where the keys are.
    fn parse(entry: &Value) -> Option<Self> {
        let begin = field(field(entry, "begin_search")?, "spec")?;
        let find = field(field(entry, "find_keys")?, "spec")?;
        let index = |of, name| convert::<usize>(field(of, name)?);
        let extent = match field(find, "lastkey").map(convert::<isize>) {
            Some(Some(last @ 0..)) => Extent::Fixed(last.unsigned_abs()),
            Some(last) => Extent::Rest {
                spare: last?.unsigned_abs() - 1,
                share: index(find, "limit")?.max(1),
            },
            None => Extent::Counted {
                count: index(find, "keynumidx")?,
                first: index(find, "firstkey")?,
            },
        };
        Some(Self {
            start: index(begin, "index").or_else(|| index(begin, "startfrom"))?,
            keyword: field(begin, "keyword").and_then(convert),
            extent,
            step: index(find, "keystep")?.max(1),
        })
    }

    /// `None` if the number of keys in `args` is invalid.
    fn find(&self, args: &[Bytes], keys: &mut Keys) -> Option<()> {
        let rest = args.get(self.start..).unwrap_or_default();
        let Some(keyword) = &self.keyword else {
            return self.take(rest, keys);
        };
        for (at, word) in rest.iter().enumerate() {
            if word.eq_ignore_ascii_case(keyword.as_bytes()) {
                self.take(&rest[at + 1..], keys)?;
                // An option with one key can be repeated.
                if !matches!(self.extent, Extent::Fixed(_)) {
                    break;
                }
            }
        }
        Some(())
    }

    fn take(&self, rest: &[Bytes], keys: &mut Keys) -> Option<()> {
        let found = match self.extent {
            Extent::Fixed(last) => &rest[..rest.len().min(last + 1)],
            Extent::Rest { spare, share } => &rest[..(rest.len() / share).saturating_sub(spare)],
            Extent::Counted { count, first } => {
                let count: u32 = resp::number(rest.get(count)?)?;
                rest.get(first..first + self.step * count as usize)?
            }
        };
        keys.extend(found.iter().step_by(self.step).cloned());
        Some(())
    }
}

fn convert<T: FromRedisValue>(value: &Value) -> Option<T> {
    T::from_redis_value_ref(value).ok()
}

fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let mut pairs = map.as_map_iter()?;
    let pair = pairs.find(|(key, _)| convert::<String>(key).is_some_and(|key| key == name));
    pair.map(|(_, value)| value)
}
