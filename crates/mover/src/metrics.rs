//! A mover's metrics.

use std::time::Duration;

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};

use crate::TaskKind;

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// What a [`crate::Mover`] is doing and has done. Clones share the values.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub(crate) connected: Gauge,
    pub(crate) running: Gauge,
    tasks: Family<Labels<2>, Counter>,
    durations: Family<Labels<1>, Histogram>,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            connected: Gauge::default(),
            running: Gauge::default(),
            tasks: Family::default(),
            durations: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.005, 2.0, 21))
            }),
        }
    }

    /// Whether the leader accepted the last request for a task.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.get() == 1
    }

    /// Adds the metrics to `registry`, with names that begin with `mover_`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("mover");
        registry.register(
            "connected",
            "1 if the leader accepted the last request for a task",
            self.connected.clone(),
        );
        registry.register(
            "running_tasks",
            "Tasks that are running, or whose result is being reported",
            self.running.clone(),
        );
        registry.register(
            "tasks",
            "Attempts at tasks, by how they ended",
            self.tasks.clone(),
        );
        registry.register(
            "task_duration_seconds",
            "Time that each attempt ran",
            self.durations.clone(),
        );
    }

    pub(crate) fn count(&self, kind: TaskKind, result: &'static str, took: Duration) {
        let task = ("task", kind.as_str());
        self.tasks.get_or_create(&[task, ("result", result)]).inc();
        self.durations
            .get_or_create(&[task])
            .observe(took.as_secs_f64());
    }
}
