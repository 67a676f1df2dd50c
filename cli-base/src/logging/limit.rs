//! Limits repeated warnings and errors, per call site and subject.

use std::{
    collections::HashMap,
    fmt::Debug,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context};

use super::{format, stderr};

const BURST: u64 = 5;
const WINDOW: Duration = Duration::from_secs(30);
/// The most subjects (such as peers or rings) with their own rate limit. Warnings about further subjects
/// share one limit per call site.
const MAX_SUBJECTS: usize = 1_024;
/// The fields that say what a warning is about.
const SUBJECT: [&str; 5] = ["endpoint", "peer", "node", "ring", "target"];

/// A tracing layer that drops repeated warnings. It prints their count at the first event after their
/// window ends.
#[derive(Default)]
pub struct RateLimit(Mutex<Windows>);

#[derive(Default)]
struct Windows(HashMap<(&'static str, Subject), Window>);

/// Field names and values.
type Subject = Vec<(&'static str, String)>;

/// The log entries that were suppressed during one rate-limit window.
struct Summary {
    message: String,
    subject: Subject,
    suppressed: u64,
}

impl Summary {
    fn line(&self, json: bool) -> Vec<u8> {
        let (message, suppressed) = (format!("repeated: {}", self.message), self.suppressed);
        if json {
            let mut fields = serde_json::json!({"message": message, "suppressed": suppressed});
            for (name, value) in &self.subject {
                fields[name] = value.as_str().into();
            }
            return format::json_line(Level::WARN, &fields);
        }
        let subject = self
            .subject
            .iter()
            .map(|(name, value)| format!(" {name}={value}"));
        let text = (message + &subject.collect::<String>()).replace(char::is_control, " ");
        format!(
            "{}  WARN {text} suppressed={suppressed}\n",
            format::timestamp()
        )
        .into_bytes()
    }
}

struct Window {
    start: Instant,
    count: u64,
    message: String,
}

impl Windows {
    fn admit(
        &mut self,
        site: &'static str,
        subject: Subject,
        message: String,
        now: Instant,
    ) -> bool {
        let mut key = (site, subject);
        if self.0.len() >= MAX_SUBJECTS && !self.0.contains_key(&key) {
            key.1.clear();
        }
        let window = self.0.entry(key).or_insert(Window {
            start: now,
            count: 0,
            message,
        });
        window.count += 1;
        window.count <= BURST
    }

    /// Closes the windows that are over, and describes what they suppressed.
    fn expire(&mut self, now: Instant) -> Vec<Summary> {
        self.0
            .extract_if(|_, window| now.duration_since(window.start) >= WINDOW)
            .filter(|(_, window)| window.count > BURST)
            .map(|((_, subject), window)| Summary {
                message: window.message,
                subject,
                suppressed: window.count - BURST,
            })
            .collect()
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let windows = || self.0.lock();
        let now = Instant::now();
        let summaries = windows().expire(now);
        for summary in summaries {
            // tracing does not support events from within a subscriber.
            stderr::write(summary.line(format::is_json()));
        }
        // The access log has its own rate limit, which keeps anonymous callers from crowding out known
        // ones.
        if *event.metadata().level() > Level::WARN
            || event.metadata().target() == "annulus_security::gate::report"
        {
            return true;
        }
        let (mut subject, mut message) = (Subject::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                message = format!("{value:?}");
            } else if SUBJECT.contains(&field.name()) {
                let value = format!("{value:?}");
                subject.push((field.name(), value.trim_matches('"').to_owned()));
            }
        });
        // An event's name holds its file and line, so it identifies the call site.
        windows().admit(event.metadata().name(), subject, message, now)
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn warnings_are_limited_per_endpoint() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt()
            .with_writer(file.reopen().expect("opened"))
            .finish();
        tracing::subscriber::with_default(subscriber.with(RateLimit::default()), || {
            for attempt in 0..100 {
                tracing::info!("progress");
                for endpoint in ["left:1", "right:1"] {
                    tracing::warn!(endpoint, attempt, "unreachable");
                }
            }
        });
        let log = std::fs::read_to_string(file.path()).expect("read");
        assert_eq!(
            ["left:1", "right:1", "progress"].map(|text| log.matches(text).count()),
            [5, 5, 100]
        );
    }

    #[test]
    fn suppressed_warnings_are_summarized_when_the_rate_limit_window_ends() {
        let (mut windows, now) = (Windows::default(), Instant::now());
        let subject = || vec![("peer", "a".to_owned())];
        for _ in 0..BURST + 7 {
            windows.admit("site", subject(), "down".into(), now);
        }
        assert!(windows.expire(now + WINDOW / 2).is_empty());
        let summaries = windows.expire(now + WINDOW);
        assert_eq!(summaries.len(), 1);
        let text = summaries[0].line(false);
        assert!(text.ends_with(b" WARN repeated: down peer=a suppressed=7\n"));
        let entry: serde_json::Value =
            serde_json::from_slice(&summaries[0].line(true)).expect("JSON");
        let fields = serde_json::json!({"message": "repeated: down", "peer": "a", "suppressed": 7});
        assert_eq!(entry["fields"], fields);
        assert!(windows.admit("site", subject(), "down".into(), now + WINDOW));
    }
}
