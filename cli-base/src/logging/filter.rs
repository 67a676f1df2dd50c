//! Parses `ANNULUS_LOG`. `EnvFilter` alone takes any unknown word for a target and logs nothing.

use tracing_subscriber::{EnvFilter, filter::LevelFilter};

/// Prefixes of the targets and spans that may be named without a level.
const TARGETS: [&str; 7] = ["annulus", "openraft", "tonic", "tower", "hyper", "h2", "["];

/// Unless `setting` has a global level, targets that it does not name keep `default`.
pub fn parse(setting: &str, default: &str) -> Result<EnvFilter, String> {
    let mut directives = Vec::new();
    let mut global = None;
    for item in setting
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        directives.push(if let Some(level) = level(item) {
            global = Some(level);
            level.to_string()
        } else if let Some((target, name)) = item.rsplit_once('=') {
            level(name.trim()).map_or_else(
                || item.to_owned(),
                |level| format!("{}={level}", target.trim()),
            )
        } else if TARGETS.iter().any(|target| item.starts_with(target)) {
            item.to_owned()
        } else {
            return Err(format!("{item:?} is not a log level"));
        });
    }
    match global {
        None => directives.insert(0, default.to_owned()),
        // Later directives win, so the setting can still name openraft.
        Some(level) if level > LevelFilter::ERROR => {
            directives.insert(0, "openraft=error".to_owned())
        }
        Some(_) => {}
    }
    EnvFilter::try_new(directives.join(",")).map_err(|error| error.to_string())
}

fn level(name: &str) -> Option<LevelFilter> {
    match name.to_ascii_lowercase().as_str() {
        "warning" => Some(LevelFilter::WARN),
        "err" | "fatal" | "critical" => Some(LevelFilter::ERROR),
        name => name.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filter_accepts_valid_settings_and_rejects_unknown_levels() {
        for (setting, meaning) in [
            (" ", "info"),
            ("WARNING", "warn,openraft=error"),
            ("info,openraft=debug", "info,openraft=debug"),
            ("off", "off"),
            ("error, h2 = warning,", "error,h2=warn"),
            ("misspelled=debug", "info,misspelled=debug"),
            ("annulus_agent", "info,annulus_agent"),
        ] {
            let parsed = parse(setting, "info").expect(setting);
            assert_eq!(parsed.to_string(), EnvFilter::new(meaning).to_string());
        }
        for bad in ["verbose", "inof", "annulus=loud"] {
            assert!(parse(bad, "info").is_err(), "{bad}");
        }
    }
}
