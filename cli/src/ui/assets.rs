//! The page's files, embedded in the binary.

macro_rules! embed {
    ($($name:literal),+ $(,)?) => {
        &[$(($name, include_str!(concat!("assets/", $name)))),+]
    };
}

const FILES: &[(&str, &str)] = embed![
    "api.js",
    "app.js",
    "balance.js",
    "changes.js",
    "clients.js",
    "dom.js",
    "format.js",
    "health.js",
    "history.js",
    "icon.svg",
    "index.html",
    "load.js",
    "lookup.js",
    "moves.js",
    "nodes.js",
    "plans.js",
    "ring.js",
    "style.css",
    "table.js",
];

/// A file's media type and content.
pub fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let path = if path.is_empty() { "index.html" } else { path };
    let (name, content) = FILES.iter().find(|(name, _)| *name == path)?;
    let media_type = match name.rsplit_once('.')?.1 {
        "css" => "text/css; charset=utf-8",
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    };
    Some((media_type, content))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_dashboard_asset_is_embedded() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src/ui/assets");
        for entry in std::fs::read_dir(dir).expect("a directory") {
            let name = entry.expect("an entry").file_name();
            let name = name.to_string_lossy();
            assert!(
                name.ends_with(".d.ts") || super::find(&name).is_some(),
                "add {name} to FILES"
            );
        }
    }
}
