//! Storage that survives a simulated crash, and whose writes a test can hold up or lose.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, mpsc},
    time::Duration,
};

use annulus_shard::{BoxError, Bytes, Change, Slot, Storage, Visitor};
use tokio::sync::oneshot;

#[derive(Clone, Default)]
pub struct Contents {
    pub rows: BTreeMap<(Slot, Bytes), Bytes>,
    pub records: Option<Bytes>,
}

#[derive(Default)]
pub struct Disk {
    pub contents: Contents,
    /// The next `apply` waits here before it writes.
    pub hold: Option<Hold>,
    /// `apply` reports success and stores nothing.
    pub is_lossy: bool,
    pub is_full: bool,
    /// The next `scan` from the start of a slot takes this long.
    pub scan_time: Duration,
    /// The next `scan` fails with this error.
    pub scan_error: Option<BoxError>,
    boot: u64,
}

/// A process's handle. It fails once another process has opened the disk.
#[derive(Clone, Default)]
pub struct Memory {
    disk: Arc<Mutex<Disk>>,
    boot: u64,
}

/// Stops a thread until its test drops the [`Release`].
pub struct Hold(oneshot::Sender<()>, mpsc::Receiver<()>);

pub struct Release {
    reached: oneshot::Receiver<()>,
    _open: mpsc::Sender<()>,
}

pub fn hold() -> (Hold, Release) {
    let ((reach, reached), (_open, opened)) = (oneshot::channel(), mpsc::channel());
    (Hold(reach, opened), Release { reached, _open })
}

impl Hold {
    pub fn wait(self) {
        let _ = self.0.send(());
        let _ = self.1.recv();
    }
}

impl Release {
    pub async fn reached(&mut self) {
        (&mut self.reached).await.unwrap();
    }
}

impl Memory {
    pub fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap()
    }

    pub fn reopen(&self) -> Self {
        let mut disk = self.disk();
        disk.boot += 1;
        Self {
            disk: self.disk.clone(),
            boot: disk.boot,
        }
    }

    fn alive(&self) -> Result<MutexGuard<'_, Disk>, BoxError> {
        let disk = self.disk();
        (disk.boot == self.boot)
            .then_some(disk)
            .ok_or_else(|| "crashed".into())
    }

    fn writable(&self) -> Result<MutexGuard<'_, Disk>, BoxError> {
        let disk = self.alive()?;
        (!disk.is_full)
            .then_some(disk)
            .ok_or_else(|| "the disk is full".into())
    }

    pub fn get(&self, slot: Slot, key: &str) -> Result<Option<Bytes>, BoxError> {
        Ok(self
            .alive()?
            .contents
            .rows
            .get(&(slot, key.to_owned().into()))
            .cloned())
    }

    pub fn put(&self, slot: Slot, key: &str, value: &str) -> Result<(), BoxError> {
        self.apply(
            slot,
            &[(key.to_owned().into(), Some(value.to_owned().into()))],
        )
    }
}

impl Storage for Memory {
    /// Takes the lock for each row, so that a scan is no snapshot.
    fn scan(&self, slot: Slot, from: &[u8], visit: &mut Visitor<'_>) -> Result<(), BoxError> {
        if from.is_empty() {
            let time = std::mem::take(&mut self.disk().scan_time);
            std::thread::sleep(time);
        }
        self.disk().scan_error.take().map_or(Ok(()), Err)?;
        let mut from = from.to_vec();
        loop {
            let disk = self.alive()?;
            let row = disk.contents.rows.range((slot, Bytes::from(from))..).next();
            let Some(((_, key), value)) = row.filter(|((found, _), _)| *found == slot) else {
                return Ok(());
            };
            let (key, value) = (key.clone(), value.clone());
            drop(disk);
            if visit(&key, &value).is_break() {
                return Ok(());
            }
            from = [&key[..], &[0]].concat();
        }
    }

    /// Takes the lock for each row, so that a crash can split a batch.
    fn apply(&self, slot: Slot, changes: &[Change]) -> Result<(), BoxError> {
        let hold = self.alive()?.hold.take();
        hold.into_iter().for_each(Hold::wait);
        for (key, value) in changes {
            let mut disk = self.writable()?;
            match value {
                _ if disk.is_lossy => None,
                Some(value) => disk
                    .contents
                    .rows
                    .insert((slot, key.clone()), value.clone()),
                None => disk.contents.rows.remove(&(slot, key.clone())),
            };
        }
        Ok(())
    }

    fn load_records(&self) -> Result<Option<Bytes>, BoxError> {
        Ok(self.alive()?.contents.records.clone())
    }

    fn save_records(&self, records: &[u8]) -> Result<(), BoxError> {
        self.writable()?.contents.records = Some(Bytes::copy_from_slice(records));
        Ok(())
    }
}
