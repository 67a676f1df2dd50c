//! Chooses between the OpenMetrics and Prometheus text formats.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, header::ACCEPT};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The content type and body for a request. OpenMetrics is the default, as in earlier releases.
pub(crate) fn negotiate(request: &HeaderMap, open_metrics: String) -> (&'static str, String) {
    let accepts = |format: &str| {
        let mut values = request.get_all(ACCEPT).iter();
        values.any(|value| value.to_str().is_ok_and(|value| value.contains(format)))
    };
    if accepts("text/plain") && !accepts("application/openmetrics-text") && !accepts("*/*") {
        (PROMETHEUS, to_prometheus(&open_metrics))
    } else {
        (OPEN_METRICS, open_metrics)
    }
}

/// For counters, gauges and histograms, the only difference is that Prometheus includes `_total`
/// in a counter's metadata. It reads `# UNIT` and `# EOF` as comments.
fn to_prometheus(text: &str) -> String {
    let counters: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let renamed = |line: &str| {
        let (keyword, rest) = line.strip_prefix("# ")?.split_once(' ')?;
        let (name, rest) = rest.split_once(' ')?;
        counters
            .contains(name)
            .then(|| format!("# {keyword} {name}_total {rest}"))
    };
    let mut out = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        out.push_str(renamed(line).as_deref().unwrap_or(line));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_metadata_follows_the_requested_format() {
        let page = |name: &str| {
            format!(
                "# HELP {name} All calls.\n# TYPE {name} counter\ncalls_total 1\n\
                 # HELP calls_open Open calls.\n# TYPE calls_open gauge\ncalls_open 2\n# EOF\n"
            )
        };
        let get = |accept: &str| {
            let request = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            negotiate(&request, page("calls"))
        };
        assert_eq!(get("*/*"), (OPEN_METRICS, page("calls")));
        assert_eq!(get("text/plain"), (PROMETHEUS, page("calls_total")));
        assert_eq!(
            get("application/openmetrics-text;version=1.0.0,text/plain;q=0.5"),
            (OPEN_METRICS, page("calls"))
        );
    }
}
