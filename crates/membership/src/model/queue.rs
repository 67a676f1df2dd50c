//! A queue that is cheap to copy, for the long histories in the state.

use std::{collections::VecDeque, fmt};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::part::Part;
use crate::model::HashCache;

/// Items per chunk. Copying a queue costs a pointer per chunk, and the next push copies the last chunk.
const CHUNK: usize = 128;
/// The base of the hash polynomial. It is 5 modulo 8, so its powers modulo 2^128 do not repeat.
const BASE: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// A first-in, first-out queue whose copies share their chunks.
///
/// A queue that was read from a log snapshot has other chunk boundaries than the one that was written, so
/// no result may depend on them.
#[derive(Clone)]
pub(crate) struct Queue<T> {
    /// None is empty, and all but the last are full.
    chunks: VecDeque<Part<Vec<T>>>,
    /// The number of removed items that the first chunk still holds.
    skipped: usize,
}

impl<T> Queue<T> {
    pub(crate) fn len(&self) -> usize {
        let held = |last: &Part<Vec<T>>| (self.chunks.len() - 1) * CHUNK + last.len();
        self.chunks.back().map_or(0, held) - self.skipped
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// The item at `position`, where 0 is the oldest.
    pub(crate) fn get(&self, position: usize) -> Option<&T> {
        let at = self.skipped + position;
        self.chunks.get(at / CHUNK)?.get(at % CHUNK)
    }

    /// The items, oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        let held = self.skipped..self.skipped + self.len();
        held.map(move |at| &self.chunks[at / CHUNK][at % CHUNK])
    }

    pub(crate) fn push(&mut self, item: T)
    where
        T: Clone,
    {
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK => {
                let items = last.edit();
                // A copied chunk has an arbitrary capacity, and doubling that would waste memory.
                if items.len() == items.capacity() && items.len() > CHUNK / 2 {
                    items.reserve_exact(CHUNK - items.len());
                }
                items.push(item);
            }
            _ => self.chunks.push_back(Part::new(vec![item])),
        }
    }

    /// Removes the oldest item, if there is one.
    pub(crate) fn remove_oldest(&mut self) {
        let Some(first) = self.chunks.front() else {
            return;
        };
        self.skipped += 1;
        if self.skipped == first.len() {
            self.chunks.pop_front();
            self.skipped = 0;
        }
    }

    /// A polynomial in [`BASE`] over the items' hashes. It depends on their order, but not on the chunk
    /// boundaries, so only the two chunks at the ends need to be read again after a change.
    pub(crate) fn hash(&self, cache: HashCache, hash_item: impl Fn(&T) -> u128) -> u128 {
        let append = |head: u128, tail: u128, items: usize| {
            let shift = BASE.wrapping_pow(items as u32);
            head.wrapping_mul(shift).wrapping_add(tail)
        };
        let (mut total, mut skipped) = (0, self.skipped);
        for chunk in &self.chunks {
            let items: &[T] = &chunk[skipped..];
            let compute = || {
                let hashes = items.iter().map(&hash_item);
                hashes.fold(0, |head, hash| append(head, hash, 1))
            };
            let hash = match skipped {
                0 => chunk.hash(cache, |_| compute()),
                _ => compute(),
            };
            total = append(total, hash, items.len());
            skipped = 0;
        }
        total
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            chunks: VecDeque::new(),
            skipped: 0,
        }
    }
}

impl<T: PartialEq> PartialEq for Queue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for Queue<T> {}

impl<T: fmt::Debug> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T: Serialize> Serialize for Queue<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.iter())
    }
}

impl<'de, T: Clone + Deserialize<'de>> Deserialize<'de> for Queue<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut queue = Self::default();
        for item in Vec::<T>::deserialize(from)? {
            queue.push(item);
        }
        Ok(queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(queue: &Queue<usize>) -> u128 {
        queue.hash(HashCache::Reuse, |item| *item as u128)
    }

    #[test]
    fn a_queue_acts_as_a_deque_and_never_changes_its_earlier_copies() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut queue, mut model) = (Queue::<usize>::default(), VecDeque::<usize>::new());
        for _ in 0..200 {
            let (copy, copied) = (queue.clone(), model.clone());
            for _ in 0..random.usize(..3 * CHUNK) {
                let item = random.usize(..);
                queue.push(item);
                model.push_back(item);
            }
            for _ in 0..random.usize(..4 * CHUNK) {
                queue.remove_oldest();
                model.pop_front();
            }
            assert!(queue.iter().eq(&model) && copy.iter().eq(&copied));
            assert_eq!(queue.len(), model.len());
            assert_eq!(queue.is_empty(), model.is_empty());
            assert!((0..=model.len()).all(|at| queue.get(at) == model.get(at)));
            let expected = model.iter().fold(0_u128, |head, item| {
                head.wrapping_mul(BASE).wrapping_add(*item as u128)
            });
            assert_eq!(hash(&queue), expected);
        }
    }

    #[test]
    fn hashing_a_changed_queue_reads_only_the_chunks_at_its_ends() {
        let mut queue = Queue::<usize>::default();
        (0..10 * CHUNK + 5).for_each(|item| queue.push(item));
        let copy = queue.clone();
        hash(&copy);
        queue.remove_oldest();
        queue.push(0);
        let read = std::cell::Cell::new(0_usize);
        queue.hash(HashCache::Reuse, |_| {
            read.set(read.get() + 1);
            0
        });
        assert_eq!(read.get(), CHUNK - 1 + 6);
    }
}
