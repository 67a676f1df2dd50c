//! Wakes the tasks that wait for one ring, and no others.

use std::collections::BTreeMap;

use annulus_ring::RingName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// A notification channel for each ring name. The ring need not exist.
#[derive(Debug, Default)]
pub(crate) struct RingSignals(Mutex<BTreeMap<RingName, watch::Sender<()>>>);

impl RingSignals {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RingName, watch::Sender<()>>> {
        self.0.lock()
    }

    /// A receiver of the ring's later notifications. Its channel stays open while `self` exists.
    pub(crate) fn subscribe(&self, ring: &RingName) -> watch::Receiver<()> {
        let mut senders = self.lock();
        if !senders.contains_key(ring) {
            senders.retain(|_, sender| !sender.is_closed());
        }
        senders.entry(ring.clone()).or_default().subscribe()
    }

    pub(crate) fn notify(&self, ring: &RingName) {
        if let Some(sender) = self.lock().get(ring) {
            sender.send_replace(());
        }
    }

    pub(crate) fn notify_all(&self) {
        for sender in self.lock().values() {
            sender.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_reaches_only_its_ring_and_unused_channels_are_dropped() {
        let signals = RingSignals::default();
        let [a, b, c] = ["a", "b", "c"].map(|name| RingName::new(name).unwrap());
        let (of_a, of_b) = (signals.subscribe(&a), signals.subscribe(&b));
        signals.notify(&a);
        assert!(of_a.has_changed().unwrap() && !of_b.has_changed().unwrap());
        drop(of_a);
        let of_c = signals.subscribe(&c);
        assert_eq!(signals.lock().len(), 2);
        signals.notify_all();
        assert!(of_b.has_changed().unwrap() && of_c.has_changed().unwrap());
    }
}
