//! Remembers why a node has refused calls, so that `annulus check` can name its bottleneck.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use tokio::time::Instant;

/// An overload has ended after this long without a refusal, and is reported once it has lasted as long.
const QUIET: Duration = Duration::from_secs(3);

/// What a refused call would have had to wait for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Bottleneck {
    Disk,
    /// With the names of the followers.
    Replicas(String),
    Cpu,
    /// Closures that use little CPU, and take long.
    Closures,
    Tag,
    Memory,
}

impl Bottleneck {
    fn label(&self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Replicas(_) => "replicas",
            Self::Cpu => "cpu",
            Self::Closures => "closures",
            Self::Tag => "tag",
            Self::Memory => "memory",
        }
    }

    pub fn cause(&self) -> String {
        match self {
            Self::Disk => "its disk cannot keep up with the writes".to_owned(),
            Self::Replicas(names) => {
                format!("replication to {names} cannot keep up with the writes")
            }
            Self::Cpu => "its transactions need more CPU than it has".to_owned(),
            Self::Closures => "too many slow transactions are running".to_owned(),
            Self::Tag => "too many transactions wait for one tag".to_owned(),
            Self::Memory => "open calls and unread responses fill its memory for calls".to_owned(),
        }
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::Disk => "add nodes, or use a faster disk",
            Self::Replicas(_) => "check their disks and the network",
            Self::Cpu => "add nodes or cores",
            Self::Closures => "check its disk, and what your closures wait for",
            Self::Tag => "spread that load over more tags",
            Self::Memory => "look for a client that has stopped reading, or raise --memory",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Label {
    bottleneck: &'static str,
}

#[derive(Default)]
pub(crate) struct Overload {
    pub refusals: Family<Label, Counter>,
    current: Mutex<Option<Episode>>,
}

struct Episode {
    began: Instant,
    last: Instant,
    /// Halved after each [`QUIET`], so that they follow a bottleneck that moves.
    counts: BTreeMap<Bottleneck, u64>,
    halved: Instant,
}

impl Overload {
    pub fn note_refusal(&self, bottleneck: Bottleneck) {
        let label = Label {
            bottleneck: bottleneck.label(),
        };
        self.refusals.get_or_create(&label).inc();
        let (mut current, now) = (self.current.lock(), Instant::now());
        current.take_if(|episode| episode.last + QUIET < now);
        let episode = current.get_or_insert_with(|| Episode {
            began: now,
            last: now,
            counts: BTreeMap::new(),
            halved: now,
        });
        if episode.halved + QUIET < now {
            episode.counts.values_mut().for_each(|count| *count /= 2);
            episode.counts.retain(|_, count| *count > 0);
            episode.halved = now;
        }
        episode.last = now;
        *episode.counts.entry(bottleneck).or_default() += 1;
    }

    /// It has no figure, because each change of the text is a report to the leader.
    pub fn text(&self) -> Option<String> {
        let current = self.current.lock();
        let episode = current.as_ref().filter(|episode| {
            episode.last.elapsed() <= QUIET && episode.last - episode.began >= QUIET
        })?;
        // Calls that wait for anything else fill the memory too.
        let rank = |(bottleneck, count): &(&Bottleneck, &u64)| {
            (**bottleneck != Bottleneck::Memory, **count)
        };
        let (bottleneck, _) = episode.counts.iter().max_by_key(rank)?;
        let (cause, remedy) = (bottleneck.cause(), bottleneck.remedy());
        Some(format!(
            "it keeps refusing calls, because {cause}; {remedy}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_overload_is_reported_with_its_present_bottleneck() {
        let overload = Overload::default();
        let refuse = async |bottleneck: Bottleneck, seconds: u32| {
            for _ in 0..10 * seconds {
                overload.note_refusal(bottleneck.clone());
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            overload.text().unwrap_or_default()
        };
        assert_eq!(refuse(Bottleneck::Disk, 2).await, "");
        assert!(refuse(Bottleneck::Disk, 60).await.contains("its disk"));
        assert!(refuse(Bottleneck::Cpu, 9).await.contains("CPU"));
        assert!(refuse(Bottleneck::Memory, 9).await.contains("CPU"));
        assert!(refuse(Bottleneck::Memory, 20).await.contains("memory"));
        tokio::time::sleep(QUIET).await;
        assert_eq!(overload.text(), None);
    }
}
