//! A client's retry policy: a pure function from the result of an attempt to the next action.
//!
//! ```text
//!   response          condition                       next action
//!   ---------------   -----------------------------   -----------------------------------------------
//!   Stale, NotOwner   node is ahead of the client     wait once for its epoch; then redirect or pause
//!   Stale, NotOwner   client has since caught up      route again immediately
//!   Stale, NotOwner   node is not ahead of request    try another replica, or pause
//!   Behind                                            try another replica, or pause
//!   Sealed                                            pause, ending early on a newer epoch
//!   Unavailable                                       try another replica, or pause
//!   Unknown           idempotent request              as Unavailable
//!   Unknown           other request                   give up
//!   Failed                                            give up
//! ```
//!
//! The client's snapshot decides where a request goes. A node's redirect hint is followed only if the
//! snapshot cannot be refreshed, only to a member of the ring, and for at most two hops in total. A
//! client never returns to an older epoch. Retries are bounded by a count and by the deadline, and a
//! retry with the same snapshot always pauses first, so there is no busy loop.
//!
//! The client library and the clients in the model tests both use this policy.

use std::time::Duration;

use crate::{Epoch, NodeId, Snapshot};

/// The maximum hops of one request: the client's own choice, and one redirect by a node.
pub const MAX_HOPS: u8 = 2;

/// The result of a failed attempt, without its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The slot changed after the request's epoch.
    Stale {
        /// The node's epoch.
        epoch: Epoch,
    },
    /// Another node owns the slot.
    NotOwner {
        /// The node's epoch.
        epoch: Epoch,
        /// The owner that the node named.
        hint: Hint,
    },
    /// The node has not reached the request's epoch.
    Behind {
        /// The node's epoch.
        epoch: Epoch,
    },
    /// The slot is sealed, for example during a handover.
    Sealed,
    /// The node is unavailable, and did not apply the request.
    Unavailable,
    /// The outcome is unknown: the request may have been applied.
    Unknown,
    /// The request failed, and a retry would not help.
    Failed,
}

/// The owner that a rejecting node named, classified against the client's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// The node named no owner.
    None,
    /// A node that the client has already tried since its last pause, usually the responding node itself.
    Asked,
    /// A node that is not in the client's snapshot.
    Stranger,
    /// A member that the client has not tried yet.
    Member,
}

impl Hint {
    /// Classifies the `named` owner for a client that has the snapshot `ring` and has tried the nodes in
    /// `asked` since its last pause. O(log members).
    #[must_use]
    pub fn of(named: Option<&NodeId>, asked: &[NodeId], ring: Option<&Snapshot>) -> Self {
        match named {
            None => Self::None,
            Some(named) if asked.contains(named) => Self::Asked,
            Some(named) if ring.is_some_and(|ring| ring.member(named).is_some()) => Self::Member,
            Some(_) => Self::Stranger,
        }
    }
}

/// The state of a request, on which the retry decision depends.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// The epoch that the attempt was stamped with.
    pub asked: Epoch,
    /// The client's current epoch.
    pub held: Epoch,
    /// The newest epoch that the client has already waited for without receiving it.
    pub waited: Epoch,
    /// Attempts made, this one included.
    pub tries: u32,
    /// The maximum number of attempts.
    pub max_tries: u32,
    /// Hops of this attempt; 1 = routed by the snapshot, without a redirect.
    pub hops: u8,
    /// Replicas that may serve the request and have not been tried since the last pause.
    pub untried: usize,
    /// Whether the request is idempotent.
    pub repeatable: bool,
    /// What is left of the caller's deadline.
    pub left: Duration,
    /// The length of the next backoff pause.
    pub pause: Duration,
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Route the request again immediately.
    Reroute,
    /// Back off, then route the request again.
    Pause,
    /// Back off, but stop early if a newer epoch arrives. Then route the request again.
    PauseForNews,
    /// Wait for this epoch or a newer one, then route the request again.
    Await(Epoch),
    /// Try the next replica.
    Other,
    /// Try the member that the node named.
    Hinted,
    /// Return the error to the caller.
    GiveUp,
}

/// Chooses the next action, according to the table in the [module documentation](self).
#[must_use]
pub fn decide(answer: Answer, facts: &Facts) -> Next {
    let final_answer = match answer {
        Answer::Failed => true,
        Answer::Unknown => !facts.repeatable,
        Answer::Stale { .. }
        | Answer::NotOwner { .. }
        | Answer::Behind { .. }
        | Answer::Sealed
        | Answer::Unavailable => false,
    };
    if final_answer || facts.tries >= facts.max_tries || facts.left.is_zero() {
        return Next::GiveUp;
    }
    match preferred_action(answer, facts) {
        // A pause that outlasts the deadline would only replace the real error by a timeout.
        Next::Pause | Next::PauseForNews if facts.left <= facts.pause => Next::GiveUp,
        next => next,
    }
}

fn preferred_action(answer: Answer, facts: &Facts) -> Next {
    let elsewhere = if facts.untried > 0 {
        Next::Other
    } else {
        Next::Pause
    };
    match answer {
        Answer::Stale { epoch } => newer(epoch, Hint::None, facts).unwrap_or(elsewhere),
        Answer::NotOwner { epoch, hint } => newer(epoch, hint, facts).unwrap_or(elsewhere),
        // A node that claims to be behind but reports a newer epoch contradicts itself. Trust the epoch,
        // which costs at most one bounded wait.
        Answer::Behind { epoch } => newer(epoch, Hint::None, facts).unwrap_or(elsewhere),
        Answer::Unavailable | Answer::Unknown => elsewhere,
        // A handover ends with a new epoch, so wait for one.
        Answer::Sealed => Next::PauseForNews,
        Answer::Failed => Next::GiveUp,
    }
}

/// The next action if the node's epoch is newer than the request's. Otherwise `None`.
fn newer(seen: Epoch, hint: Hint, facts: &Facts) -> Option<Next> {
    if seen <= facts.asked {
        return None;
    }
    if seen <= facts.held {
        // The client received that epoch while the attempt was in flight.
        return Some(Next::Reroute);
    }
    if seen > facts.waited {
        return Some(Next::Await(seen));
    }
    match hint {
        Hint::Member if facts.hops < MAX_HOPS => Some(Next::Hinted),
        Hint::Member | Hint::None | Hint::Asked | Hint::Stranger => Some(Next::Pause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKED: u64 = 10;

    fn facts() -> Facts {
        Facts {
            asked: Epoch(ASKED),
            held: Epoch(ASKED),
            waited: Epoch(0),
            tries: 1,
            max_tries: 5,
            hops: 1,
            untried: 0,
            repeatable: false,
            left: Duration::from_millis(500),
            pause: Duration::from_millis(20),
        }
    }

    fn stale(epoch: u64) -> Answer {
        Answer::Stale {
            epoch: Epoch(epoch),
        }
    }

    fn not_owner(epoch: u64, hint: Hint) -> Answer {
        Answer::NotOwner {
            epoch: Epoch(epoch),
            hint,
        }
    }

    fn behind(epoch: u64) -> Answer {
        Answer::Behind {
            epoch: Epoch(epoch),
        }
    }

    #[test]
    fn each_response_leads_to_its_documented_retry_action() {
        let waited = Facts {
            waited: Epoch(12),
            ..facts()
        };
        let refreshed = Facts {
            held: Epoch(12),
            ..facts()
        };
        let second_hop = Facts { hops: 2, ..waited };
        let spare = Facts {
            untried: 2,
            ..facts()
        };
        let repeatable = Facts {
            repeatable: true,
            ..facts()
        };
        let table = [
            // The node's epoch is newer: wait for it once, then back off.
            (
                "newer, first time",
                stale(12),
                facts(),
                Next::Await(Epoch(12)),
            ),
            ("newer, waited in vain", stale(12), waited, Next::Pause),
            ("newer still", stale(13), waited, Next::Await(Epoch(13))),
            (
                "newer, and refreshed meanwhile",
                stale(12),
                refreshed,
                Next::Reroute,
            ),
            (
                "not owner, newer",
                not_owner(12, Hint::None),
                facts(),
                Next::Await(Epoch(12)),
            ),
            // The node's epoch is not newer: the node must catch up, and the client never goes back.
            ("older", not_owner(9, Hint::Member), facts(), Next::Pause),
            (
                "older, another member may serve",
                not_owner(9, Hint::Member),
                spare,
                Next::Other,
            ),
            (
                "same epoch, and refuses",
                stale(ASKED),
                facts(),
                Next::Pause,
            ),
            ("behind", behind(9), facts(), Next::Pause),
            (
                "behind, another member may serve",
                behind(9),
                spare,
                Next::Other,
            ),
            (
                "behind, by its own word ahead",
                behind(12),
                facts(),
                Next::Await(Epoch(12)),
            ),
            // Two nodes redirect to each other: the second hop is the last.
            (
                "hint, ring not to be had",
                not_owner(12, Hint::Member),
                waited,
                Next::Hinted,
            ),
            (
                "hint of a hinted node",
                not_owner(12, Hint::Member),
                second_hop,
                Next::Pause,
            ),
            // A node redirects to itself, or to a node that is not a member.
            (
                "names itself",
                not_owner(12, Hint::Asked),
                waited,
                Next::Pause,
            ),
            (
                "names a stranger",
                not_owner(12, Hint::Stranger),
                waited,
                Next::Pause,
            ),
            // The remaining responses.
            ("sealed", Answer::Sealed, spare, Next::PauseForNews),
            ("unavailable", Answer::Unavailable, facts(), Next::Pause),
            (
                "unavailable, another member",
                Answer::Unavailable,
                spare,
                Next::Other,
            ),
            (
                "unknown, not repeatable",
                Answer::Unknown,
                spare,
                Next::GiveUp,
            ),
            (
                "unknown, repeatable",
                Answer::Unknown,
                repeatable,
                Next::Pause,
            ),
            ("failed", Answer::Failed, spare, Next::GiveUp),
        ];
        for (name, answer, facts, expected) in table {
            assert_eq!(decide(answer, &facts), expected, "{name}");
        }
    }

    /// Regression test: two replicas kept redirecting a reader to the same third node.
    #[test]
    fn a_redirect_to_an_already_tried_node_is_recognized() {
        let node = |name: &str| NodeId::new(name).unwrap();
        let (a, b) = (node("a"), node("b"));
        let asked = [a.clone(), b.clone()];
        assert_eq!(Hint::of(Some(&b), &asked, None), Hint::Asked);
        assert_eq!(Hint::of(Some(&b), &asked[..1], None), Hint::Stranger);
        assert_eq!(Hint::of(None, &asked, None), Hint::None);
    }

    #[test]
    fn retries_stop_at_the_attempt_limit_or_deadline() {
        let answers = [
            stale(12),
            stale(9),
            not_owner(12, Hint::Member),
            behind(9),
            Answer::Sealed,
            Answer::Unavailable,
            Answer::Unknown,
            Answer::Failed,
        ];
        let open = Facts {
            repeatable: true,
            untried: 2,
            ..facts()
        };
        for answer in answers {
            let tried = Facts { tries: 5, ..open };
            assert_eq!(decide(answer, &tried), Next::GiveUp, "{answer:?}");
            let late = Facts {
                left: Duration::ZERO,
                ..open
            };
            assert_eq!(decide(answer, &late), Next::GiveUp, "{answer:?}");
        }
        let short = Facts {
            left: Duration::from_millis(20),
            ..facts()
        };
        assert_eq!(decide(Answer::Sealed, &short), Next::GiveUp);
        // A refreshed ring is worth a last try even when a pause would be too long.
        let refreshed = Facts {
            held: Epoch(12),
            ..short
        };
        assert_eq!(decide(stale(12), &refreshed), Next::Reroute);
    }

    /// Without a pause, a request may only move on to a newer epoch, an untried replica or a further hop.
    /// All three are finite.
    #[test]
    fn retries_never_form_a_busy_loop() {
        let answers = |epoch| [stale(epoch), not_owner(epoch, Hint::Member), behind(epoch)];
        for epoch in 0..20 {
            for waited in 0..20 {
                for answer in answers(epoch) {
                    let facts = Facts {
                        waited: Epoch(waited),
                        ..facts()
                    };
                    match decide(answer, &facts) {
                        Next::Reroute => panic!("{answer:?}: the same ring again, at once"),
                        Next::Await(wanted) => assert!(wanted > facts.waited.max(facts.held)),
                        Next::Hinted => assert!(facts.hops < MAX_HOPS),
                        Next::Other => assert!(facts.untried > 0),
                        Next::Pause | Next::PauseForNews | Next::GiveUp => {}
                    }
                }
            }
        }
    }
}
