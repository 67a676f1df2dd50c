//! A disk for redb that can lose power: what was not synced may be there afterwards, or not, or in
//! part.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redb::StorageBackend;

/// What a torn write leaves whole.
const SECTOR: usize = 512;

/// One node's disk. Clones are the same disk: keep one to start the node again.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<Platter>>);

#[derive(Debug, Default)]
struct Platter {
    /// As whoever runs now sees it.
    seen: Vec<u8>,
    /// As of the last sync.
    synced: Vec<u8>,
    /// Since then, in order.
    pending: Vec<(usize, Vec<u8>)>,
    /// Counts the times that it was opened: an older handle reaches nothing.
    opened: u64,
    /// Writes and syncs until the power goes.
    fuse: Option<u32>,
    dead: bool,
    sync_takes: Duration,
    /// No sync ends before this simulated time.
    stalled_until: Duration,
    /// What was synced some time ago, on a disk that forgets the newest syncs when its power goes.
    old: Option<Vec<u8>>,
    syncs: u32,
}

/// Such a disk forgets fewer syncs than this.
const FORGOTTEN: u32 = 10;

impl Disk {
    fn platter(&self) -> MutexGuard<'_, Platter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the process that starts now.
    #[must_use]
    pub fn open(&self) -> Handle {
        let mut platter = self.platter();
        platter.opened += 1;
        platter.dead = false;
        platter.fuse = None;
        Handle {
            disk: self.clone(),
            opened: platter.opened,
        }
    }

    /// The power goes now: each sector that was not synced is there or not, by chance.
    pub fn cut(&self, random: &mut fastrand::Rng) {
        let mut platter = self.platter();
        platter.dead = true;
        let mut left = std::mem::take(&mut platter.synced);
        if let Some(old) = &platter.old {
            left.clone_from(old);
            platter.pending.clear();
        }
        for (offset, bytes) in std::mem::take(&mut platter.pending) {
            for (at, sector) in (offset..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
                if random.bool() {
                    put(&mut left, at, sector);
                }
            }
        }
        platter.seen.clone_from(&left);
        platter.synced = left;
    }

    /// After so many more writes and syncs every further one fails.
    pub fn fail_after(&self, operations: u32) {
        self.platter().fuse = Some(operations);
    }

    /// A disk that lies from now on: it answers syncs before they are done.
    pub fn lie(&self) {
        self.platter().old = Some(Vec::new());
    }

    /// How long syncs take from now on.
    pub fn set_sync(&self, takes: Duration) {
        self.platter().sync_takes = takes;
    }

    /// How long a sync takes now.
    #[must_use]
    pub fn sync_takes(&self) -> Duration {
        let (platter, now) = (self.platter(), turmoil::sim_elapsed().unwrap_or_default());
        platter
            .sync_takes
            .max(platter.stalled_until.saturating_sub(now))
    }

    /// Holds syncs until this simulated time. Returns the previous such time.
    pub fn stall_until(&self, time: Duration) -> Duration {
        std::mem::replace(&mut self.platter().stalled_until, time)
    }

    /// Everything that was synced.
    #[must_use]
    pub fn image(&self) -> Vec<u8> {
        self.platter().synced.clone()
    }

    /// Replaces the contents.
    pub fn set_image(&self, image: &[u8]) {
        self.wipe();
        let mut platter = self.platter();
        (platter.seen, platter.synced) = (image.to_vec(), image.to_vec());
    }

    /// An empty one, in the place of what was there.
    pub fn wipe(&self) {
        let mut platter = self.platter();
        *platter = Platter {
            opened: platter.opened,
            sync_takes: platter.sync_takes,
            old: platter.old.as_ref().map(|_| Vec::new()),
            ..Platter::default()
        };
    }
}

fn put(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if image.len() < end {
        image.resize(end, 0);
    }
    image[at..end].copy_from_slice(bytes);
}

/// What one process has of a disk.
#[derive(Debug)]
pub struct Handle {
    disk: Disk,
    opened: u64,
}

impl Handle {
    /// The disk, if this process still has it.
    fn reach(&self) -> io::Result<MutexGuard<'_, Platter>> {
        let platter = self.disk.platter();
        if platter.dead || platter.opened != self.opened {
            return Err(io::Error::other("the disk is gone"));
        }
        Ok(platter)
    }

    fn change(&self) -> io::Result<MutexGuard<'_, Platter>> {
        let mut platter = self.reach()?;
        match &mut platter.fuse {
            Some(0) => return Err(io::Error::other("the disk failed")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(platter)
    }
}

impl StorageBackend for Handle {
    fn len(&self) -> io::Result<u64> {
        Ok(self.reach()?.seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let platter = self.reach()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = platter.seen.get(offset..offset + out.len());
        let bytes = bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut platter = self.change()?;
        let len = usize::try_from(len).map_err(io::Error::other)?;
        platter.seen.resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut platter = self.change()?;
        let Platter {
            seen,
            synced,
            pending,
            old,
            syncs,
            ..
        } = &mut *platter;
        synced.resize(seen.len(), 0);
        for (offset, bytes) in pending.drain(..) {
            let end = (offset + bytes.len()).min(seen.len());
            if offset < end {
                synced[offset..end].copy_from_slice(&bytes[..end - offset]);
            }
        }
        *syncs += 1;
        if let Some(old) = old.as_mut().filter(|_| *syncs % FORGOTTEN == 0) {
            old.clone_from(synced);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut platter = self.change()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        put(&mut platter.seen, offset, data);
        platter.pending.push((offset, data.to_vec()));
        Ok(())
    }
}
