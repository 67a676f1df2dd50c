//! The notice about a ring whose quorums need not overlap.

use super::{Check, Status};
use crate::output::views::RingView;

pub(super) fn findings(check: &mut Check, ring: &RingView) {
    let (rf, w, r) = (ring.rf, ring.w, ring.r);
    let are_known = w > 0 && r > 0;
    // The owner of a cache's slot reads w replicas.
    if are_known && (w + r <= rf || (!ring.mode().capabilities().protects_writes && w <= rf / 2)) {
        let message = format!(
            "with rf {rf}, w {w} and r {r}, a quorum read can return an outdated or deleted value"
        );
        let remedy = "if that matters, choose quorums with w + r > rf and w > rf / 2";
        let name = Some(ring.ring.as_str());
        check.add(Status::Notice, "weak_quorums", name, message, remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quorums_that_need_not_overlap_are_a_notice() {
        for (rf, w, r, is_weak) in [
            (1, 1, 1, false),
            (3, 2, 2, false),
            (3, 2, 1, true),
            (3, 1, 3, true),
        ] {
            let ring = RingView {
                rf,
                w,
                r,
                kind: "cache".to_owned(),
                ..RingView::default()
            };
            let mut check = Check::new("test", "");
            findings(&mut check, &ring);
            assert_eq!(check.codes() == ["weak_quorums"], is_weak, "{rf} {w} {r}");
        }
    }
}
