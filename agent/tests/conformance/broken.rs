//! An in-memory store into which one bug can be injected.

use std::sync::{
    Arc, Mutex, MutexGuard,
    atomic::{AtomicU64, Ordering},
};

use annulus_agent::{
    Copy, Cut, DigestAt, Holding, RangeStore, Record, Records, SlotOf, StoreError, Stray, Versions,
    Watermark, digest,
    store::{CopyCursor, Finish, Finished, Page},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;

use crate::{
    bug::Bug,
    lab::{Disk, Distortions},
    memory::MemoryStore,
};

/// An in-memory store with at most one bug.
pub struct Broken {
    pub bug: Option<Bug>,
    /// Whether it declares support for repartitioning and collection.
    pub opts_in: bool,
    pub disk: Arc<Disk>,
    /// How many more writes succeed before the simulated disk fails.
    pub writes: AtomicU64,
    /// A `finish` that runs only after the next `promote`.
    pub deferred: Mutex<Option<(Finish, Finished)>>,
}

/// How much of a call reaches the simulated disk.
pub enum Persisted {
    All,
    /// Only the first half of the call reached the disk.
    Half,
    /// Nothing reached the disk, but the call reports success.
    Unnoticed,
}

impl Broken {
    pub fn store(&self) -> &MemoryStore {
        &self.disk.store
    }

    pub fn distortions(&self) -> MutexGuard<'_, Distortions> {
        self.disk.distortions.lock().unwrap()
    }

    pub fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Uses up one disk write. Returns whether to apply the call, or an error if the disk has failed.
    fn begun(&self) -> Result<bool, StoreError> {
        Ok(matches!(self.spend(false)?, Persisted::All))
    }

    /// Uses up one disk write for an atomic call, or two if a bug splits the call.
    pub fn spend(&self, split: bool) -> Result<Persisted, StoreError> {
        let cost = if split { 2 } else { 1 };
        let left = self.writes.load(Ordering::SeqCst);
        self.writes
            .store(left.saturating_sub(cost), Ordering::SeqCst);
        match left {
            0 if self.has(Bug::AnswersBeforeTheDisk) => Ok(Persisted::Unnoticed),
            0 => Err(off()),
            left if left < cost => Ok(Persisted::Half),
            _ => Ok(Persisted::All),
        }
    }

    pub fn keys(&self, slot: Slot, copy: Copy) -> Vec<Bytes> {
        let pairs = self.store().newest(slot, copy).into_iter();
        pairs
            .filter(|(_, (_, value))| value.is_some())
            .map(|(key, _)| key)
            .collect()
    }

    /// The replica that clients see: the live one, or else a hidden one that the bug exposes.
    pub fn shown(&self, slot: Slot, staging: Bug) -> Result<Copy, StoreError> {
        let copies = self.store().copies();
        let of_slot = || copies.iter().filter(|(of, _)| *of == slot);
        let other = || {
            of_slot().map(|(_, copy)| *copy).find(|copy| match copy {
                Copy::Live => false,
                Copy::Staging(_) => self.has(staging),
                Copy::Retained(_) => staging == Bug::ReadsStaging && self.has(Bug::ServesRetained),
            })
        };
        let live = of_slot().any(|(_, copy)| *copy == Copy::Live);
        let copy = Copy::Live;
        let shown = if live { Some(copy) } else { other() };
        shown.ok_or(StoreError::Missing { slot, copy })
    }

    fn staged(&self, slot: Slot) -> Option<(SessionId, u32)> {
        let holdings = self.store().holdings().unwrap();
        holdings.iter().find_map(|holding| match holding.copy {
            Copy::Staging(session) if holding.slot == slot => Some((session, holding.attempt)),
            _ => None,
        })
    }

    /// Applies the bugs that alter incoming records or the results of later reads.
    fn distort(&self, slot: Slot, copy: Copy, records: &mut [Record]) {
        let mut distortions = self.distortions();
        for record in records {
            if self.has(Bug::TrimsKeys) {
                record.key = Bytes::copy_from_slice(record.key.trim_ascii_end());
            }
            let newest = self.store().newest(slot, copy);
            let late = newest.values().any(|(at, _)| *at > record.version);
            let again = newest
                .get(&record.key)
                .is_some_and(|(at, _)| *at == record.version);
            if late && !again {
                distortions.disordered.insert((slot, copy));
            }
            let Some((at, value)) = newest.get(&record.key) else {
                continue;
            };
            let returns = match value {
                Some(_) => self.has(Bug::LastArrivalWins),
                None => self.has(Bug::LatePutReturns),
            };
            if returns && *at > record.version {
                distortions
                    .values
                    .insert((slot, record.key.clone()), record.value.clone());
            }
        }
    }

    /// A digest over these records.
    fn digest_of<'a>(
        cut: Position,
        records: impl Iterator<Item = (&'a Bytes, Position, Option<&'a [u8]>)>,
    ) -> DigestAt {
        let mut sum = digest::Sum::new();
        for (key, version, value) in records {
            sum.add(digest::hash_parts(key, version, value));
        }
        DigestAt {
            cut,
            digest: sum.to_bytes(),
            records: sum.records,
        }
    }
}

pub fn off() -> StoreError {
    StoreError::Backend {
        doing: "write",
        source: "the disk is gone".into(),
    }
}

impl RangeStore for Broken {
    fn read_page(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Option<Page>, StoreError> {
        if !self.has(Bug::SkipsARecordBetweenPages) {
            return Ok(None);
        }
        let mut page = self.store().page(slot, after, max_records, max_bytes)?;
        page.records.drain(..usize::from(after.is_some()));
        Ok(Some(page))
    }

    fn copy_cursor(&self, _: Slot, _: SessionId) -> Result<Option<CopyCursor>, StoreError> {
        let cursor = CopyCursor {
            cut: Position::new(Epoch(1), 9),
            after: Bytes::from_static(b"\0any bytes"),
        };
        Ok(self
            .has(Bug::KeepsTheCursorOfAnEarlierAttempt)
            .then_some(cursor))
    }

    fn running_digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        Ok(Some(DigestAt {
            records: 0,
            ..self.store().digest(slot, copy, cut)?
        }))
    }

    fn read_back(
        &self,
        _: Slot,
        _: Copy,
        _: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        Ok(self.has(Bug::KeepsAnEmptyRunningDigest))
    }

    fn holdings(&self) -> Result<Vec<Holding>, StoreError> {
        let mut holdings = self.store().holdings()?;
        let distortions = self.distortions();
        for holding in &mut holdings {
            if self.has(Bug::ForgetsAttempts) {
                holding.attempt = 0;
            }
            if let Copy::Staging(session) = holding.copy
                && distortions.unmarked.contains(&(holding.slot, session))
            {
                holding.complete = false;
            }
        }
        Ok(holdings)
    }

    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        if self.has(Bug::OpensLiveAnew) {
            let (gone, never) = (SessionId(u64::MAX), slots);
            self.store().retain(gone, never)?;
            self.store().drop_retained(gone, never)?;
        }
        self.store().open_live(slots)
    }

    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        for slot in slots {
            let Some((held, of)) = self.staged(*slot) else {
                continue;
            };
            let restarts = (self.has(Bug::LateAttemptWins) && held == session && of > attempt)
                || (self.has(Bug::LateSessionWins) && held > session)
                || (self.has(Bug::OpensStagingAnew) && (held, of) == (session, attempt));
            if restarts {
                self.store().drop_staging(held)?;
            }
            if self.has(Bug::NewAttemptKeepsRecords) && (held, of) < (session, attempt) {
                let kept = self.store().newest(*slot, Copy::Staging(held));
                self.store().open_staging(session, attempt, &[*slot])?;
                let kept = kept.into_iter().map(|(key, (version, value))| Record {
                    key,
                    version,
                    value,
                });
                let copy = Copy::Staging(session);
                self.store().merge(*slot, copy, kept.collect(), None)?;
            }
        }
        self.store().open_staging(session, attempt, slots)
    }

    fn fork(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let fork = self.store().fork(slot)?;
        if self.has(Bug::ForksAtTheBase) && fork.is_some() {
            return Ok(self.store().watermark(slot, Copy::Live)?.held);
        }
        Ok(fork)
    }

    fn find(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        let found = self.store().find(slot, copy, key)?;
        Ok(found.filter(|record| record.value.is_some() || !self.has(Bug::FindsOnlyValues)))
    }

    fn versions(
        &self,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Versions, StoreError> {
        let versions = self.store().versions(slot, copy, from)?;
        if !self.has(Bug::ListsNoTombstones) {
            return Ok(versions);
        }
        let keys = self.keys(slot, copy);
        let has_value = move |found: &Result<(Bytes, Position), StoreError>| {
            found.as_ref().is_ok_and(|(key, _)| keys.contains(key))
        };
        Ok(Box::new(versions.filter(has_value)))
    }

    fn records(&self, slot: Slot, copy: Copy) -> Result<Option<Records>, StoreError> {
        let records = self.store().records(slot, copy)?;
        if self.has(Bug::ListsRecordsOfLiveCopiesAlone) && copy != Copy::Live {
            return Ok(Some(Box::new(std::iter::empty())));
        }
        Ok(records)
    }

    fn give_up(&self, slot: Slot, copy: Copy, mut strays: Vec<Stray>) -> Result<(), StoreError> {
        let leave = self.spend(self.has(Bug::GivesUpInPieces))?;
        match leave {
            Persisted::All => {}
            Persisted::Half => {
                strays.iter_mut().for_each(|stray| stray.instead = None);
                self.store().give_up(slot, copy, strays)?;
                return Err(off());
            }
            Persisted::Unnoticed => return Ok(()),
        }
        if self.has(Bug::GivesUpAnyVersion) {
            let newest = self.store().newest(slot, copy);
            for stray in &mut strays {
                if let Some((version, _)) = newest.get(&stray.key) {
                    stray.version = *version;
                }
            }
        }
        self.store().give_up(slot, copy, strays)
    }

    fn give_up_through(
        &self,
        slot: Slot,
        copy: Copy,
        strays: Vec<Stray>,
        through: Position,
    ) -> Result<(), StoreError> {
        match self.spend(self.has(Bug::GivesUpBeforeTheWatermark))? {
            Persisted::All if self.has(Bug::GivesUpWithoutTheWatermark) => {
                self.store().give_up(slot, copy, strays)
            }
            Persisted::All => self.store().give_up_through(slot, copy, strays, through),
            Persisted::Half => self.store().give_up(slot, copy, strays).and(Err(off())),
            Persisted::Unnoticed => Ok(()),
        }
    }

    fn merge_sealed(&self, tail: annulus_agent::store::SealedTail) -> Result<(), StoreError> {
        match self.has(Bug::TakesLateTails) {
            true => self
                .store()
                .merge(tail.slot, Copy::Live, tail.records, None),
            false => self.store().merge_sealed(tail),
        }
    }

    fn open_term(&self, slot: Slot, term: Epoch, may_rewrite: bool) -> Result<(), StoreError> {
        let fork = self.store().fork(slot)?.unwrap_or_default();
        self.store().rewrite(slot, term, |version, is_tombstone| {
            let is_kept = (self.has(Bug::RewritesOnlyValues) && is_tombstone)
                || (self.has(Bug::TrustsOldRecords) && version.reign < fork.reign);
            !is_kept && (may_rewrite || self.has(Bug::AlwaysRewrites))
        })
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError> {
        self.tail(slot, None)
    }

    fn tail(&self, slot: Slot, from: Option<Position>) -> Result<Cut, StoreError> {
        if self.has(Bug::CopiesStaging) && self.shown(slot, Bug::CopiesStaging)? != Copy::Live {
            return Ok(Cut {
                position: Position::default(),
                records: Box::new(std::iter::empty()),
            });
        }
        let start = from.filter(|from| self.has(Bug::TailsFromTheStart) && from.seq > 0);
        let from = start
            .map(|from| Position::new(from.reign, from.seq - 1))
            .or(from);
        let cut = self.store().tail(slot, from)?;
        let position = match self.has(Bug::CutsAtTheBase) {
            true => Position::new(cut.position.reign, 0),
            false => cut.position,
        };
        if self.has(Bug::CutsLazily) {
            let disk = self.disk.clone();
            let records = std::iter::once_with(move || disk.store.tail(slot, from).unwrap());
            let records = Box::new(records.flat_map(|cut| cut.records));
            return Ok(Cut { position, records });
        }
        let drops = from.is_some() && self.has(Bug::TailsNoTombstones);
        let kept = cut
            .records
            .filter(move |record| !drops || record.as_ref().unwrap().value.is_some());
        Ok(Cut {
            position,
            records: Box::new(kept),
        })
    }

    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        mut records: Vec<Record>,
        through: Option<Position>,
    ) -> Result<(), StoreError> {
        match self.spend(self.has(Bug::MergesInPieces))? {
            Persisted::All => {}
            Persisted::Half => {
                records.truncate(1);
                self.store().merge(slot, copy, records, None)?;
                return Err(off());
            }
            Persisted::Unnoticed => return Ok(()),
        }
        self.distort(slot, copy, &mut records);
        let held = self.store().watermark(slot, copy).ok();
        let held = held.and_then(|watermark| watermark.held);
        let mut through = through;
        match self.bug {
            Some(Bug::AwaitsNoBase) => {
                let newest = records.iter().map(|record| record.version).max();
                let newer = held.is_some_and(|held| newest.is_some_and(|at| at.reign > held.reign));
                through = through.max(newest.filter(|_| newer));
            }
            Some(Bug::LowersTheWatermark) => {
                let older = through.filter(|at| held.is_some_and(|held| at.reign < held.reign));
                if older.is_some() {
                    self.distortions().watermarks.insert((slot, copy), older);
                }
            }
            Some(Bug::NeedsRecordsToMove) if records.is_empty() => through = None,
            Some(Bug::LateRecordOpens) => {
                if let (Copy::Staging(session), None) = (copy, self.staged(slot)) {
                    self.store().open_staging(session, 1, &[slot])?;
                }
            }
            Some(Bug::PromotesWithoutWatermark) => {
                self.distortions().watermarks.remove(&(slot, copy));
            }
            _ => {}
        }
        if self.has(Bug::MergesBelowTheFloor) {
            self.store().restore(slot, copy, records.clone())?;
        }
        self.store().merge(slot, copy, records, through)
    }

    // Bypasses the bugs of `merge` and `mark_complete`, which have checks of their own.
    fn finish(&self, mut finish: Finish, done: Finished) {
        finish.completes |= self.has(Bug::FinishAlwaysCompletes);
        if self.has(Bug::FinishSkipsTheSync) {
            self.distortions().unsynced.push((finish.slot, finish.copy));
        }
        match self.bug {
            Some(Bug::FinishHidesErrors) => self.store().finish(finish, Box::new(|_| done(Ok(())))),
            Some(Bug::FinishIsOvertaken) if finish.records.len() > 1 => {
                *self.deferred.lock().unwrap() = Some((finish, done));
            }
            _ => self.store().finish(finish, done),
        }
    }

    fn mark_complete(
        &self,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        if self.has(Bug::LateMarkerOpens) && self.staged(slot).is_none() {
            self.store().open_staging(session, 1, &[slot])?;
        }
        let copy = Copy::Staging(session);
        if self.has(Bug::MarkerMovesNothing) {
            let held = self.watermark(slot, copy)?.held;
            self.distortions().watermarks.insert((slot, copy), held);
        }
        self.distortions().unmarked.remove(&(slot, session));
        self.store().mark_complete(slot, session, cut)
    }

    fn digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        if self.has(Bug::DigestsNowForThen)
            && let Some(cut) = cut
            && self.store().watermark(slot, copy)?.held >= Some(cut)
        {
            let now = self.store().digest(slot, copy, None)?;
            return Ok(DigestAt { cut, ..now });
        }
        let true_one = self.store().digest(slot, copy, cut);
        let pairs = self.store().newest(slot, copy);
        let parts = || {
            pairs
                .iter()
                .map(|(key, (at, value))| (key, *at, value.as_deref()))
        };
        if self.has(Bug::DigestsAhead) && matches!(true_one, Err(StoreError::NotThere { .. })) {
            return Ok(Self::digest_of(cut.unwrap(), parts()));
        }
        if self.has(Bug::DigestsOverHoles) && matches!(true_one, Err(StoreError::Pending { .. })) {
            let held = self.store().watermark(slot, copy)?.held;
            return Ok(Self::digest_of(held.unwrap_or_default(), parts()));
        }
        let mut returned = true_one?;
        if cut.is_some() {
            return Ok(returned);
        }
        match self.bug {
            Some(Bug::DigestsAllButTheLast) if pairs.len() > 1 => {
                returned = Self::digest_of(returned.cut, parts().take(pairs.len() - 1));
            }
            Some(Bug::DigestsTheArrival)
                if self.distortions().disordered.contains(&(slot, copy)) =>
            {
                returned.digest[0] ^= 1
            }
            Some(Bug::DigestsTheBeginning) => {
                let beginnings = parts().map(|(key, at, value)| {
                    (key, at, value.map(|value| &value[..value.len().min(100)]))
                });
                returned = Self::digest_of(returned.cut, beginnings);
            }
            Some(Bug::DigestsTombstonesAsEmpty) => {
                let filled = parts().map(|(key, at, value)| (key, at, value.or(Some(&[][..]))));
                returned = Self::digest_of(returned.cut, filled);
            }
            Some(Bug::DigestsLiveOnly) if copy != Copy::Live => {
                returned = Self::digest_of(returned.cut, std::iter::empty());
            }
            _ => {}
        }
        Ok(returned)
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        let mut watermark = self.store().watermark(slot, copy)?;
        if let Some(returned) = self.distortions().watermarks.get(&(slot, copy)) {
            watermark.held = *returned;
        }
        if self.has(Bug::HidesHoles) {
            watermark.pending = false;
        }
        if self.has(Bug::JumpsOverHoles)
            && let Some(held) = watermark.held
        {
            let newest = self.store().newest(slot, copy);
            let positions = newest.values().map(|(at, _)| *at);
            watermark.held = positions
                .filter(|at| at.reign == held.reign)
                .max()
                .max(watermark.held);
        }
        Ok(watermark)
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        for (slot, reign) in slots {
            let held = self.store().watermark(*slot, Copy::Live)?.held;
            let again = held.is_some_and(|held| held.reign == *reign);
            let mut distortions = self.distortions();
            distortions.watermarks.remove(&(*slot, Copy::Live));
            if again && self.has(Bug::BeginsAReignTwice) {
                let base = Some(Position::new(*reign, 0));
                distortions.watermarks.insert((*slot, Copy::Live), base);
            }
        }
        self.store().begin_reign(slots)
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        match self.spend(self.has(Bug::PromotesInPieces))? {
            Persisted::All => {}
            Persisted::Half => {
                self.store().promote(session, &slots[..1])?;
                return Err(off());
            }
            Persisted::Unnoticed => return Ok(()),
        }
        let held = |slot: &Slot| self.store().copies().iter().any(|(of, _)| of == slot);
        if self.has(Bug::PromotesNothing) && !slots.iter().any(held) {
            return Ok(());
        }
        for slot in slots {
            let copy = Copy::Staging(session);
            let gone = !self.store().copies().contains(&(*slot, copy));
            if gone && self.has(Bug::PromotesOnlyOnce) {
                return Err(StoreError::Missing { slot: *slot, copy });
            }
            let mut distortions = self.distortions();
            distortions.watermarks.remove(&(*slot, copy));
            distortions.unmarked.remove(&(*slot, session));
            if self.has(Bug::PromotesWithoutWatermark) {
                distortions.watermarks.insert((*slot, Copy::Live), None);
            }
        }
        self.store().promote(session, slots)?;
        if let Some((finish, done)) = self.deferred.lock().unwrap().take() {
            self.store().finish(finish, done);
        }
        Ok(())
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        if self.has(Bug::DemotesToIncomplete) {
            let hidden = slots.iter().map(|slot| (*slot, session));
            self.distortions().unmarked.extend(hidden);
        }
        self.store().demote(session, slots)
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        if self.has(Bug::RetainsWithoutWatermark) {
            let copies = slots.iter().map(|slot| (*slot, Copy::Retained(session)));
            self.distortions()
                .watermarks
                .extend(copies.map(|copy| (copy, None)));
        }
        self.store().retain(session, slots)
    }

    fn split(&self, bits: u8, slot_of: SlotOf) -> Result<(), StoreError> {
        let store = self.store();
        match self.spend(self.has(Bug::SplitsInPieces))? {
            Persisted::All => {}
            // Simulate a non-atomic split that loses the odd half of each slot.
            Persisted::Half => {
                store.split(bits, slot_of)?;
                let odd: Vec<Slot> = store.copies().iter().map(|(slot, _)| *slot).collect();
                let odd: Vec<Slot> = odd.into_iter().filter(|slot| slot.0 % 2 == 1).collect();
                store.retain(SessionId(u64::MAX), &odd)?;
                store.drop_retained(SessionId(u64::MAX), &odd)?;
                return Err(off());
            }
            // Fail instead of reporting a false success, so that this bug trips only one check.
            Persisted::Unnoticed => return Err(off()),
        }
        if self.has(Bug::SplitsAgain) {
            store.forget_slot_bits(bits);
        }
        if self.has(Bug::SplitsLiveCopiesAlone) {
            for (slot, copy) in store.copies() {
                if let Copy::Retained(session) = copy {
                    store.drop_retained(session, &[slot])?;
                }
            }
        }
        if self.has(Bug::SplitsBlindly) {
            return store.split(bits, Arc::new(move |key| Slot(slot_of(key).0 & !1)));
        }
        store.split(bits, slot_of)
    }

    fn drop_staging(&self, session: SessionId) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        if self.has(Bug::DropsWhatIsRetained) {
            let slots: Vec<Slot> = self
                .store()
                .copies()
                .iter()
                .map(|(slot, _)| *slot)
                .collect();
            self.store().drop_retained(session, &slots)?;
        }
        self.store().drop_staging(session)
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        if !self.begun()? {
            return Ok(());
        }
        for slot in slots {
            let copies = self.store().copies();
            let mut retained = copies.iter().filter_map(|(of, copy)| match copy {
                Copy::Retained(session) if of == slot => Some(*session),
                _ => None,
            });
            if self.has(Bug::PermitFitsAnySession)
                && let Some(other) = retained.clone().next()
            {
                self.store().drop_retained(other, &[*slot])?;
            }
            if self.has(Bug::PermitTakesLiveCopies) && retained.all(|one| one != session) {
                self.store().retain(session, &[*slot])?;
            }
        }
        self.store().drop_retained(session, slots)
    }

    fn last_position(&self, slot: Slot) -> Result<Position, StoreError> {
        if self.has(Bug::CopiesStaging) && self.shown(slot, Bug::CopiesStaging)? != Copy::Live {
            return Ok(Position::default());
        }
        let last = self.store().last_position(slot)?;
        Ok(match self.distortions().restarted {
            true => Position::new(last.reign, 0),
            false => last,
        })
    }

    fn can_repartition(&self) -> bool {
        self.opts_in && !self.has(Bug::ListsRecordsOfLiveCopiesAlone)
    }

    fn stage(
        &self,
        session: SessionId,
        mut records: Vec<(Slot, Record)>,
    ) -> Result<(), StoreError> {
        if self.has(Bug::StagesOneKeyPerVersion) {
            records.dedup_by_key(|(_, record)| record.version);
        }
        self.store().stage(session, records)
    }

    fn cut_over(&self, session: SessionId, term: Epoch) -> Result<(), StoreError> {
        self.cut_over_with_bugs(session, term)
    }

    fn can_collect(&self) -> bool {
        self.opts_in
    }

    fn newest_tombstone(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let newest = self.store().newest_tombstone(slot)?;
        Ok(newest.filter(|_| !self.has(Bug::OverlooksTombstones)))
    }

    fn collect(&self, copy: Copy, floors: &[(Slot, Position)]) -> Result<(), StoreError> {
        for (slot, floor) in floors
            .iter()
            .filter(|_| self.has(Bug::CollectsAboveTheWatermark))
        {
            self.store().merge(*slot, copy, Vec::new(), Some(*floor))?;
        }
        self.store().collect(copy, floors)
    }

    fn collected(&self, slot: Slot, copy: Copy) -> Option<Position> {
        let floor = self.store().collected(slot, copy);
        floor.filter(|_| copy == Copy::Live || !self.has(Bug::RetainsWithoutFloor))
    }

    fn restore(&self, slot: Slot, copy: Copy, records: Vec<Record>) -> Result<(), StoreError> {
        self.store().restore(slot, copy, records)
    }
}
