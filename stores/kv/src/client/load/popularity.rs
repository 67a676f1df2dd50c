//! Chooses the key of each operation.

use rand::{SeedableRng, rngs::SmallRng};
use rand_distr::{Distribution, Zipf};

/// The largest Zipf exponent. With it, one key already gets 96% of the operations.
pub const MAX_ZIPF_EXPONENT: f64 = 5.0;

/// How often each key is used. Keys rank in list order from the hottest one, wrapping around.
#[derive(Clone, Copy, Debug)]
pub(super) struct Popularity {
    keys: usize,
    hottest: usize,
    zipf: Option<Zipf<f64>>,
}

impl Popularity {
    pub fn uniform(keys: usize) -> Self {
        Self {
            keys,
            hottest: 0,
            zipf: None,
        }
    }

    /// `None` if the exponent is out of range.
    pub fn zipf(keys: usize, exponent: f64, hot_set: u64) -> Option<Self> {
        if !(0.0..=MAX_ZIPF_EXPONENT).contains(&exponent) {
            return None;
        }
        // Multiples of the golden ratio put successive hot sets far apart in the list.
        let fraction = hot_set.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Some(Self {
            keys,
            hottest: ((u128::from(fraction) * keys as u128) >> 64) as usize,
            zipf: Some(Zipf::new(keys as f64, exponent).ok()?),
        })
    }

    /// The rank of the key at `index`, from 0.
    pub fn rank(&self, index: usize) -> usize {
        (index + self.keys - self.hottest) % self.keys
    }

    /// How many of `writers` have keys to use.
    pub fn useful_writers(&self, writers: usize) -> usize {
        match self.zipf {
            Some(_) => writers,
            None => writers.min(self.keys),
        }
    }

    /// The index of the next key for one of the [useful](Self::useful_writers) `writers`.
    ///
    /// Under uniform load each writer has its own keys, and never waits for another. Under skewed load
    /// all share them, or a key could get at most one writer's part of the operations.
    pub fn pick(&self, writer: usize, writers: usize, random: &mut fastrand::Rng) -> usize {
        let Some(zipf) = &self.zipf else {
            let own = (self.keys - writer).div_ceil(writers);
            return writer + writers * random.usize(..own);
        };
        let from_one: f64 = zipf.sample(&mut SmallRng::seed_from_u64(random.u64(..)));
        (self.hottest + from_one as usize - 1) % self.keys
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn skewed_keys_follow_zipfs_law_from_the_hot_set() {
        let mut random = fastrand::Rng::with_seed(1);
        for (hot_set, hottest) in [(0, 0), (1, 2)] {
            let popularity = Popularity::zipf(4, 1.0, hot_set).unwrap();
            assert_eq!(popularity.rank(hottest), 0);
            let mut counts = [0_u32; 4];
            for writer in 0..25_000 {
                let index = popularity.pick(writer % 64, 64, &mut random);
                counts[popularity.rank(index)] += 1;
            }
            for (count, expected) in counts.into_iter().zip([12_000, 6_000, 4_000, 3_000]) {
                assert!(count.abs_diff(expected) < 400, "{counts:?}");
            }
        }
    }

    #[test]
    fn uniform_writers_use_every_key_and_share_none() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut picked = |keys, writer| {
            let popularity = Popularity::uniform(keys);
            let picks = (0..100).map(|_| popularity.pick(writer, 3, &mut random));
            Vec::from_iter(BTreeSet::from_iter(picks))
        };
        assert_eq!(picked(7, 0), [0, 3, 6]);
        assert_eq!(picked(7, 2), [2, 5]);
        assert_eq!(Popularity::uniform(2).useful_writers(3), 2);
    }

    #[test]
    fn an_exponent_out_of_range_is_rejected() {
        for exponent in [-0.1, 5.1, f64::NAN, f64::INFINITY] {
            assert!(Popularity::zipf(10, exponent, 0).is_none(), "{exponent}");
        }
    }
}
