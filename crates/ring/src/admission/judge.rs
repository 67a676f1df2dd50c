//! The admission rules. Each is a pure function of one view.

use super::{Group, Intent, NodeView, Place, Refusal, ReplicaStamp, SourceStamp, Stamp};
use crate::{Epoch, Generation, Handle, Member, NodeId, Slot, Step, copies::Copy, sets::Quorums};

/// A refusal, and whether the node should wait for a newer view before returning it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Reject now: a newer view is not expected to admit the request.
    No(Refusal),
    /// The next view may admit the request, so a short wait is worthwhile.
    Later(Refusal),
}

impl From<Refusal> for Verdict {
    fn from(refusal: Refusal) -> Self {
        Self::No(refusal)
    }
}

impl From<Verdict> for Refusal {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::No(refusal) | Verdict::Later(refusal) => refusal,
        }
    }
}

/// The admission rules.
impl NodeView {
    /// Checks whether this node may serve a client's request. The right owner also serves a request with
    /// an old epoch, and the client learns the new epoch from the response.
    ///
    /// # Errors
    /// The [`Refusal`], in a [`Verdict`] that says whether waiting may help.
    pub fn judge(&self, place: Place, stamp: Stamp, intent: Intent) -> Result<(), Verdict> {
        self.await_epoch(stamp.generation, stamp.epoch)?;
        self.judge_place(place)?;
        match intent {
            Intent::Write | Intent::ReadExact => {
                self.judge_owner(place.slot, Some(stamp), Some(intent))?;
            }
            Intent::ReadAny => self.judge_reader(place.slot, stamp)?,
        }
        Ok(())
    }

    /// Checks that this view is at least as new as the sender's.
    ///
    /// # Errors
    /// [`Refusal::Behind`], as [`Verdict::Later`].
    pub fn await_epoch(&self, generation: Generation, epoch: Epoch) -> Result<(), Verdict> {
        if self.lookup.is_none() || (generation, epoch) > (self.generation(), self.epoch()) {
            return Err(Verdict::Later(self.behind(epoch)));
        }
        Ok(())
    }

    /// Checks that the slot number is still valid. A conversion (a change of the hash or slot count)
    /// renumbers slots, so this rejects a number computed before one, and every request during one.
    ///
    /// # Errors
    /// [`Refusal::Converted`] as [`Verdict::No`], or [`Refusal::Converting`] as [`Verdict::Later`].
    pub fn judge_place(&self, place: Place) -> Result<(), Verdict> {
        let Place { slot, converted } = place;
        let (generation, epoch) = (self.generation(), self.epoch());
        if converted != self.converted {
            return Err(Verdict::No(Refusal::Converted { epoch, slot }));
        }
        if self.converting {
            return Err(Verdict::Later(Refusal::Converting {
                generation,
                epoch,
                slot,
            }));
        }
        Ok(())
    }

    fn member(&self, node: &NodeId) -> Option<&Member> {
        self.lookup.as_ref()?.snapshot().member(node)
    }

    /// The calling peer's handle. `None` unless its incarnation is a member.
    fn caller(&self, stamp: &SourceStamp) -> Option<Handle> {
        let member = self.member(&stamp.node)?;
        (member.incarnation == stamp.incarnation).then_some(member.handle)
    }

    fn quorums(&self) -> Option<Quorums> {
        Some(self.lookup.as_ref()?.snapshot().quorums())
    }

    fn behind(&self, asked: Epoch) -> Refusal {
        Refusal::Behind {
            generation: self.generation(),
            epoch: self.epoch(),
            asked,
        }
    }

    fn wrong_node_refusal(&self, slot: Slot, stamp: Option<Stamp>) -> Refusal {
        if let Some(refusal) = self.non_member_refusal(slot) {
            return refusal;
        }
        let (generation, epoch, list) = (self.generation(), self.epoch(), self.read_set(slot));
        let changed = Stamp {
            generation,
            epoch: self.last_change(slot),
        };
        match stamp {
            Some(stamp) if stamp < changed => Refusal::Stale {
                generation,
                epoch,
                slot,
                list,
            },
            _ => Refusal::NotOwner {
                generation,
                epoch,
                slot,
                list,
            },
        }
    }

    /// The refusal for every request if this node is not a member. `None` if it is.
    fn non_member_refusal(&self, slot: Slot) -> Option<Refusal> {
        if self.own.is_some() {
            return None;
        }
        Some(match (self.incarnation, self.member(&self.node)) {
            (Some(own), Some(member)) if member.incarnation > own => Refusal::Removed {
                own,
                member: member.incarnation,
            },
            _ => Refusal::NotMember {
                epoch: self.epoch(),
                slot,
            },
        })
    }

    /// Checks that this node owns the slot and has its data. With an `intent`, the slot must also be
    /// unsealed, and a write needs enough replicas. `stamp` only decides whether a non-owner returns
    /// `Stale` or `NotOwner`.
    ///
    /// # Errors
    /// The [`Refusal`] for the first condition that fails.
    pub fn judge_owner(
        &self,
        slot: Slot,
        stamp: Option<Stamp>,
        intent: Option<Intent>,
    ) -> Result<(), Refusal> {
        if !self.owns(slot) {
            return Err(self.wrong_node_refusal(slot, stamp));
        }
        let epoch = self.epoch();
        if self.unheld.contains(&slot) {
            return Err(Refusal::NoCopy { epoch, slot });
        }
        let Some(intent) = intent else { return Ok(()) };
        if self.seals.get(&slot) == Some(&self.reign(slot)) {
            return Err(Refusal::Sealed { epoch, slot });
        }
        if intent == Intent::Write {
            let quorums = self.quorums();
            let groups = quorums.map(|quorums| self.sets(slot).groups(quorums));
            let short = |group: &crate::Group<'_>| group.list.len() < group.need;
            if let Some(group) = groups.into_iter().flatten().find(short) {
                return Err(Refusal::UnderReplicated {
                    epoch,
                    slot,
                    found: group.list.len(),
                    w: group.need,
                });
            }
        }
        Ok(())
    }

    /// Checks that this node may serve a stale read.
    ///
    /// # Errors
    /// A [`Refusal`] if the node is not in the read set or has no live replica.
    pub(crate) fn judge_reader(&self, slot: Slot, stamp: Stamp) -> Result<(), Refusal> {
        let sets = self.sets(slot);
        let read_set = sets.read_set();
        if self.own.is_none_or(|own| !read_set.contains(&own)) {
            return Err(self.wrong_node_refusal(slot, Some(stamp)));
        }
        if self.unheld.contains(&slot) {
            return Err(Refusal::NoCopy {
                epoch: self.epoch(),
                slot,
            });
        }
        Ok(())
    }

    /// Checks that `asked` is the slot's current, unsealed ownership term, and that the sender's epoch
    /// `stamped` is no older than the slot's last change.
    ///
    /// # Errors
    /// The [`Refusal`] for the first condition that fails.
    pub fn judge_reign(&self, slot: Slot, asked: Epoch, stamped: Epoch) -> Result<(), Refusal> {
        let (epoch, reign) = (self.epoch(), self.reign(slot));
        if let Some(refusal) = self.non_member_refusal(slot) {
            return Err(refusal);
        }
        // A seal rejects its term and all older ones, whatever epoch the request carries.
        if self.seals.get(&slot).is_some_and(|sealed| asked <= *sealed) {
            return Err(Refusal::Sealed { epoch, slot });
        }
        if asked != reign {
            return Err(Refusal::Deposed {
                epoch,
                slot,
                reign,
                asked,
            });
        }
        if stamped < self.last_change(slot) {
            let (generation, list) = (self.generation(), self.read_set(slot));
            return Err(Refusal::Stale {
                generation,
                epoch,
                slot,
                list,
            });
        }
        Ok(())
    }

    /// Checks that this node may confirm an owner's term for a linearizable read. It must be in the read
    /// set, and the request must pass [`NodeView::judge_reign`].
    ///
    /// # Errors
    /// The [`Refusal`], in a [`Verdict`] that says whether waiting may help.
    pub fn judge_voter(&self, slot: Slot, reign: Epoch, stamped: Epoch) -> Result<(), Verdict> {
        self.await_epoch(self.generation(), stamped)?;
        self.judge_reign(slot, reign, stamped)?;
        let reads = self.sets(slot).read_set();
        if self.own.is_none_or(|own| !reads.contains(&own)) {
            let epoch = self.epoch();
            return Err(Refusal::NotMember { epoch, slot }.into());
        }
        Ok(())
    }

    /// Admits a write that an owner replicates here, and returns the replica to store it in.
    ///
    /// # Errors
    /// A [`Refusal`] if the session, term or epoch is outdated, or this node has no replica to write to.
    pub fn judge_replica(&self, slot: Slot, stamp: ReplicaStamp) -> Result<Copy, Refusal> {
        let epoch = self.epoch();
        // Check the session first, because a retry can never succeed once it has ended.
        let running = self.session();
        if stamp.session.is_some() && stamp.session != running {
            return Err(Refusal::SessionClosed {
                epoch,
                asked: stamp.session,
                running,
            });
        }
        self.judge_reign(slot, stamp.reign, stamp.epoch)?;
        let sets = self.sets(slot);
        let own = self.own.filter(|own| sets.write_set().contains(own));
        let Some(own) = own else {
            return Err(Refusal::NotMember { epoch, slot });
        };
        let gains = sets.step.is_some_and(|step| step != Step::Switched)
            && sets.gainers().any(|incoming| incoming == own);
        if gains {
            return match (stamp.session, running) {
                (Some(_), Some(session)) => Ok(Copy::Staging(session)),
                (asked, running) => Err(Refusal::SessionClosed {
                    epoch,
                    asked,
                    running,
                }),
            };
        }
        if self.unheld.contains(&slot) {
            return Err(Refusal::NoCopy { epoch, slot });
        }
        Ok(Copy::Live)
    }

    /// Checks that this node may send a slot's records to a peer. This node must be the owner in the
    /// requested term, and the peer must be in the write set or an incoming replica of this session.
    ///
    /// # Errors
    /// The [`Refusal`] for the first condition that fails.
    pub fn judge_source(&self, slot: Slot, stamp: &SourceStamp) -> Result<(), Refusal> {
        let (epoch, running) = (self.epoch(), self.session());
        let closed = Refusal::SessionClosed {
            epoch,
            asked: stamp.session,
            running,
        };
        if stamp.session.is_some() && stamp.session != running {
            return Err(closed);
        }
        let asked = Stamp {
            generation: stamp.generation,
            epoch: stamp.epoch,
        };
        self.judge_owner(slot, Some(asked), None)?;
        let reign = self.reign(slot);
        if stamp.reign != reign {
            return Err(Refusal::Deposed {
                epoch,
                slot,
                reign,
                asked: stamp.reign,
            });
        }
        let sets = self.sets(slot);
        let caller = self
            .caller(stamp)
            .ok_or(Refusal::NotMember { epoch, slot })?;
        match stamp.session {
            Some(_) => {
                let copying = sets.step.is_some_and(|step| step >= Step::Copying);
                if !sets.gainers().any(|incoming| incoming == caller) || (stamp.copies && !copying)
                {
                    return Err(closed);
                }
            }
            None if !sets.write_set().contains(&caller) => {
                return Err(Refusal::NotMember { epoch, slot });
            }
            None => {}
        }
        Ok(())
    }

    /// Checks that this node may send its tail to the successor in a failover. This node must have sealed
    /// the requested term, and the caller must be in the old replica set.
    ///
    /// # Errors
    /// The [`Refusal`] for the first condition that fails.
    pub fn judge_fenced(&self, slot: Slot, stamp: &SourceStamp) -> Result<(), Refusal> {
        let (epoch, reign) = (self.epoch(), self.reign(slot));
        if stamp.reign != reign {
            let asked = stamp.reign;
            return Err(Refusal::Deposed {
                epoch,
                slot,
                reign,
                asked,
            });
        }
        // An unsealed replica could still accept writes, so its tail might miss an acknowledged one.
        if self.seals.get(&slot) != Some(&reign) {
            return Err(Refusal::NotOwner {
                generation: self.generation(),
                epoch,
                slot,
                list: self.read_set(slot),
            });
        }
        if self.unheld.contains(&slot) {
            return Err(Refusal::NoCopy { epoch, slot });
        }
        match self.caller(stamp) {
            Some(caller) if self.sets(slot).old.contains(&caller) => Ok(()),
            _ => Err(Refusal::NotMember { epoch, slot }),
        }
    }

    /// How many nodes of the read set must confirm the ownership term for a linearizable read. 0 before
    /// the first view.
    #[must_use]
    pub fn confirmations(&self, slot: Slot) -> usize {
        let quorums = self.quorums();
        quorums.map_or(0, |quorums| self.sets(slot).read_quorum(quorums).w.into())
    }

    /// The quorums that must hold a write before it is acknowledged. Empty before the first view.
    #[must_use]
    pub fn groups(&self, slot: Slot) -> Vec<Group> {
        let Some(lookup) = &self.lookup else {
            return Vec::new();
        };
        let sets = self.sets(slot);
        let group = |group: &crate::Group<'_>| Group {
            members: group.list.to_vec(),
            need: group.need,
        };
        let quorums = lookup.snapshot().quorums();
        sets.groups(quorums).iter().map(group).collect()
    }
}
