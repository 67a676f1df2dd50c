//! WATCH-MONOTONE: a watcher's epoch only rises, across reconnects and servers. A stream starts above the
//! watcher's epoch, and reports the watcher as up to date only after delivering the newest epoch.

use crate::judge::{
    observation::Stamp,
    seen::{Seen, Streamed},
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    for (observer, streamed) in &seen.streams {
        let mut held: Option<Stamp> = None;
        for one in streamed {
            match one {
                // A stream that starts without a snapshot means that the watcher has restarted.
                Streamed::Watching(watching) => held = watching.held,
                Streamed::Shown(shown) => {
                    report.judged(1);
                    let next = shown.stamp;
                    if let Some(held) = held {
                        if next.order() <= held.order() {
                            report.broken(format!("{observer} had {held} and was shown {next}"));
                        }
                        let follows = next.generation == held.generation
                            && next.epoch == held.epoch.next()
                            && shown.previous.is_some_and(|it| it != held.checksum);
                        if follows {
                            report.broken(format!(
                                "{observer} had {held} and was shown {next}, which follows another"
                            ));
                        }
                    }
                    held = Some(next);
                }
                Streamed::Current(current) => {
                    report.judged(1);
                    let has = held.map(|held| held.order()).unwrap_or_default();
                    if (current.generation, current.epoch) > has {
                        report.broken(format!(
                            "{observer} was told that it has epoch {}, and was shown no newer than {}",
                            current.epoch, has.1
                        ));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::invariants::examples::{HistoryBuilder, stamp};

    #[test]
    fn a_watchers_epoch_rises_across_reconnects_and_may_reset_on_restart() {
        HistoryBuilder::default()
            .watching("w1", None, 1)
            .shown("w1", stamp(6, 0xa), None, 2)
            .shown("w1", stamp(7, 0xb), Some(0xa), 3)
            .watching("w1", Some(stamp(7, 0xb)), 4)
            .current("w1", 7, 5)
            .shown("w1", stamp(9, 0xd), Some(0xc), 6)
            .watching("w1", None, 7)
            .shown("w1", stamp(7, 0xb), Some(0xa), 8)
            .keeps("WATCH-MONOTONE");
    }

    #[test]
    fn delivering_the_epoch_that_a_watcher_already_has_is_a_violation() {
        HistoryBuilder::default()
            .watching("w1", Some(stamp(7, 0xb)), 4)
            .shown("w1", stamp(7, 0xb), Some(0xa), 6)
            .breaks("WATCH-MONOTONE");
    }

    #[test]
    fn a_broken_checksum_chain_on_a_watch_stream_is_a_violation() {
        HistoryBuilder::default()
            .shown("w1", stamp(6, 0xa), None, 2)
            .shown("w1", stamp(7, 0xb), Some(0xc), 3)
            .breaks("WATCH-MONOTONE");
    }

    #[test]
    fn a_progress_message_for_an_undelivered_epoch_is_a_violation() {
        HistoryBuilder::default()
            .shown("w1", stamp(6, 0xa), None, 2)
            .current("w1", 7, 5)
            .breaks("WATCH-MONOTONE");
    }
}
