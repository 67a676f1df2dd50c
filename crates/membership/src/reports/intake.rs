//! Records what arrives on the control streams: handshakes, heartbeats and reports.

use annulus_ring::{Epoch, Incarnation, NodeId};

use super::{Digest, NodeReport, ReplicaProgress, Report, Reports};

impl Reports {
    /// Records a new control stream, and drops what the node reported on earlier ones.
    pub fn hello(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        empty: bool,
        adopted: Epoch,
        now_ms: u64,
    ) {
        let report = NodeReport {
            incarnation,
            empty,
            linked: true,
            heard_ms: now_ms,
            adopted,
            connected_at_epoch: adopted,
            ..NodeReport::default()
        };
        self.refusals.remove(&node);
        self.nodes.insert(node, report);
        self.tally = None;
    }

    /// Records that a control stream closed. The node's reports stay valid, because they were durable.
    pub fn unlink(&mut self, node: &NodeId) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.linked = false;
        }
    }

    /// Records a heartbeat from the node.
    pub fn heard(&mut self, node: &NodeId, now_ms: u64) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.heard_ms = now_ms;
        }
    }

    /// Whether the leader must end the node's stream, because only a new one begins with a full report. That
    /// waits until the node has adopted the last conversion, or the leader would discard the full report too.
    #[must_use]
    pub fn needs_full_report(&self, node: &NodeId) -> bool {
        let report = self.nodes.get(node);
        report.is_some_and(|report| report.is_incomplete && report.adopted >= self.converted)
    }

    /// Merges a report. Late and repeated reports are harmless: the adopted epoch never falls, an older
    /// copy attempt never replaces a newer one, and an outdated list of retained replicas is ignored.
    pub fn take(&mut self, node: &NodeId, report: Report, now_ms: u64) {
        let Some(known) = self.nodes.get_mut(node) else {
            return;
        };
        known.heard_ms = now_ms;
        // Faults count at any epoch, because they may be what keeps the node from adopting a newer one.
        known
            .failing
            .retain(|peer, _| report.failing.contains(peer));
        for peer in report.failing {
            known.failing.entry(peer).or_insert(now_ms);
        }
        (known.free_bytes, known.reserve_bytes) = (report.free_bytes, report.reserve_bytes);
        known.full = report.full;
        known.full_since_ms = report.full.then(|| known.full_since_ms.unwrap_or(now_ms));
        known.stalled_since_ms = report.stalled_ms.map(|age| now_ms.saturating_sub(age));
        if report.stalled_ms.is_some() {
            self.last_stall_ms.insert(node.clone(), now_ms);
        }
        known.comparison = report.comparison;
        known.service = report.service;
        known.stopping_ms = known.stopping_ms.or(report.stopping_ms);
        known.store_outlives_agent = report.store_outlives_agent;
        known.needs_copies = report.needs_copies;
        if report.adopted < self.converted {
            // The slot numbers may be obsolete. Every report repeats all else, but not the replicas' progress.
            known.is_incomplete |= !report.slots.is_empty();
            return;
        }
        let is_late = report.adopted < known.adopted;
        known.adopted = known.adopted.max(report.adopted);
        // Date each digest by the epoch of its own report, however late that arrives.
        let adopted = report.adopted;
        if let Some(tally) = &mut self.tally {
            let slots = report.slots.iter().map(|progress| progress.slot);
            tally.reported.extend(slots);
        }
        for slot in report.slots {
            let digest = slot.digest.map(|(cut, digest, records)| Digest {
                cut,
                digest,
                records,
                adopted,
            });
            if let Some(gainer) = slot.for_gainer {
                if let Some(digest) = digest {
                    let digests = known.source_digests.entry(slot.session).or_default();
                    digests.insert((slot.slot, gainer), digest);
                }
                continue;
            }
            let progress = known.slots.entry((slot.session, slot.slot)).or_default();
            if slot.attempt < progress.attempt {
                continue;
            }
            if slot.attempt > progress.attempt {
                *progress = ReplicaProgress {
                    joint: progress.joint,
                    ..ReplicaProgress::default()
                };
                progress.attempt = slot.attempt;
            }
            progress.staged |= slot.staged;
            progress.copied = slot.copied.or(progress.copied);
            progress.watermark = progress.watermark.max(slot.watermark);
            progress.joint = progress.joint.max(slot.joint);
            progress.lag = slot.lag;
            if digest.is_some() {
                progress.digest = digest;
            }
        }
        known.busy = report.busy;
        known.sealed.extend(report.sealed);
        known.confirmed.extend(report.confirmed);
        known.moves.extend(report.moves);
        known.fenced.extend(report.fenced);
        known.succeeded.extend(report.succeeded);
        // A late report omits replicas that were retained after it was sent, which would look like
        // deletions.
        if !is_late {
            known.retained = Some(report.retained.into_iter().collect());
        }
        known.copied_bytes = report.copied_bytes;
        known.held = report.held;
        known.copy_bytes_per_second = report.copy_bytes_per_second;
        known.unheld = report.unheld;
        known.behind = report.behind;
        known.catching_up = report.catching_up;
        known.unreached = report.unreached;
        known.hits = report.hits;
        if !is_late {
            known.warm_up_loss = report.warm_up_loss;
            known.store_reset = report.store_reset;
            known.gaps = report.gaps;
            (known.loss, known.is_unchecked) = (report.loss, report.is_unchecked);
        }
        known.untrusted = report.untrusted;
        known.untrusted_since_ms = (known.unheld > 0 || !known.untrusted.is_empty())
            .then(|| known.untrusted_since_ms.unwrap_or(now_ms));
        known.can_repartition = report.can_repartition;
        known.repartition = report.repartition;
    }
}
