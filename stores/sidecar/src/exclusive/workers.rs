//! Notices that several processes answer at the service's address, as the workers of one server do.

use std::{collections::VecDeque, time::Duration};

/// How many earlier instances are remembered.
const REMEMBERED: usize = 64;

#[derive(Default)]
pub(super) struct Workers {
    /// The instances that have answered, the last one at the back.
    seen: VecDeque<String>,
    /// When an instance last answered after another had taken its place, which no restart explains.
    returned: Option<Duration>,
}

impl Workers {
    pub(super) fn see(&mut self, instance: &str, now: Duration) {
        if self.seen.back().is_some_and(|last| last == instance) {
            return;
        }
        if let Some(at) = self.seen.iter().position(|seen| seen == instance) {
            self.seen.remove(at);
            self.returned = Some(now);
        } else if self.seen.len() == REMEMBERED {
            self.seen.pop_front();
        }
        self.seen.push_back(instance.to_owned());
    }

    /// Whether several processes have answered within the last `period`.
    pub(super) fn are_several(&self, period: Duration, now: Duration) -> bool {
        self.returned.is_some_and(|at| now < at + period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_instance_that_answers_again_after_another_shows_several_workers() {
        let (mut workers, second) = (Workers::default(), Duration::from_secs(1));
        for instance in ["a", "a", "b", "c", "c"] {
            workers.see(instance, second);
        }
        assert!(!workers.are_several(second, second));
        workers.see("a", second);
        assert!(workers.are_several(second, second));
        workers.see("a", 2 * second);
        assert!(!workers.are_several(second, 2 * second));
    }
}
