//! Flags and file keys that choose a key-value node's storage engine and memory budget.

use annulus_kv::{
    engine::{BUILT_IN, EngineKind},
    store::{MIN_MEMORY_BYTES, StoreOptions},
};
use clap::Args;
use serde::{Deserialize, Deserializer};

use annulus_cli_base::daemon::config::{self, File};
use annulus_cli_base::{exit::Result, fill, input::values::parse_size};

/// Storage settings.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub(crate) struct StorageArgs {
    /// Storage engine: fjall or redb. A data directory keeps its engine [default: the directory's,
    /// or fjall]
    #[arg(long, value_name = "NAME", value_parser = parse_engine)]
    #[serde(deserialize_with = "engine")]
    engine: Option<EngineKind>,
    /// Memory for the store's caches and write buffers, at least 16MiB [default: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    #[serde(deserialize_with = "memory")]
    memory: Option<u64>,
}

fn engine<'de, D: Deserializer<'de>>(from: D) -> Result<Option<EngineKind>, D::Error> {
    config::as_flag(from, parse_engine)
}

fn memory<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    config::as_flag(from, parse_memory)
}

fn parse_engine(text: &str) -> Result<EngineKind, String> {
    let found = BUILT_IN.into_iter().find(|engine| engine.name == text);
    found.ok_or_else(|| {
        let names = BUILT_IN.map(|engine| engine.name).join(" or ");
        format!("{text:?} is not a storage engine; expected {names}")
    })
}

fn parse_memory(text: &str) -> Result<u64, String> {
    let bytes = parse_size::<u64>(text)?;
    if bytes < MIN_MEMORY_BYTES {
        let minimum = MIN_MEMORY_BYTES >> 20;
        return Err(format!(
            "{text:?} is {bytes} bytes; expected at least {minimum}MiB"
        ));
    }
    Ok(bytes)
}

impl StorageArgs {
    pub fn merge(&self, file: &File) -> Result<StoreOptions> {
        let (mut args, file) = (self.clone(), file.parse::<Self>()?);
        fill!(args, file; engine, memory);
        let mut options = StoreOptions::default();
        options.engine = args.engine;
        options.memory_bytes = args.memory;
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_cli_base::{
        daemon::{
            flags::{Daemon, DaemonArgs},
            testing::parse,
        },
        exit::Kind,
    };

    #[derive(Args)]
    struct Flags {
        #[command(flatten)]
        daemon: DaemonArgs,
        #[command(flatten)]
        storage: StorageArgs,
    }

    fn options(flags: &str, text: &str) -> Result<StoreOptions> {
        let (global, args, _file) = parse::<Flags>(flags, text);
        let daemon = Daemon::load(&global, &args.daemon, crate::serve::KEYS)?;
        args.storage.merge(&daemon.file)
    }

    #[test]
    fn storage_flags_override_the_configuration_file() {
        let file = "engine = 'redb'\nmemory = '1GiB'";
        for (flags, text, engine, memory) in [
            ("", "", None, None),
            ("", file, Some("redb"), Some(1 << 30)),
            ("", "memory = 16_777_216", None, Some(16 << 20)),
            (
                "--engine fjall --memory 64MiB",
                file,
                Some("fjall"),
                Some(64 << 20),
            ),
        ] {
            let found = options(flags, text).expect("valid");
            assert_eq!(found.engine.map(|engine| engine.name), engine);
            assert_eq!(found.memory_bytes, memory);
        }
    }

    #[test]
    fn an_unknown_engine_and_too_little_memory_are_usage_errors() {
        for (text, expected) in [
            ("engine = 'rocksdb'", "expected fjall or redb"),
            ("memory = 512", "is 512 bytes; expected at least 16MiB"),
            ("memory = 0", "at least 16MiB"),
            ("memory = 'much'", "is not a size"),
        ] {
            let failure = options("", text).expect_err(text);
            assert_eq!(failure.kind(), Kind::Usage);
            assert!(failure.to_string().contains(expected), "{failure}");
        }
    }
}
