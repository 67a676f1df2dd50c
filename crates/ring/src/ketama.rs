//! The `ketama` layout: the hash ring ("continuum") of memcached clients. It lets you take over an
//! existing fleet without moving any key.
//!
//! The hash space has 32 bits. Point group g of a server is the MD5 of `name-g`, read as four
//! little-endian points. A key's hash is the first 4 bytes of its MD5, little-endian. The key belongs to
//! the first point at or after its hash, wrapping around after the last point.
//!
//! | client | name | groups of 4 points | equal points |
//! |---|---|---|---|
//! | libmemcached with `KETAMA_WEIGHTED` (pylibmc `ketama_weighted`) | `host:port`, `host` for port 11211 | the weighted rule | the first server's |
//! | twemproxy, `distribution: ketama` | the same, or the name in its file; `path:` for a Unix socket | the weighted rule | the shorter name's, then by byte order |
//! | spymemcached, `KetamaNodeLocator` | `ip:port` or `host/ip:port` | 40 at equal weights, else the weighted rule | the last server's |
//!
//! *The weighted rule* is `floor(weight / total x 160 / 4 x servers)`, with each operation in single
//! precision. For some fleet sizes, equal servers therefore get 39 groups instead of 40. This module
//! reproduces the rounding with integers. "First" and "last" refer to the order of the server list, which
//! matters only for equal points.
//!
//! twemproxy hashes keys as configured, by default with its own truncated FNV-1a: [`twemproxy_fnv1a_64`].
//! It hashes the empty key to 0 under every hash, and uses only the first 272 bytes of `name-g`. If the
//! pool has a `hash_tag`, pass only the tagged part of the key. libmemcached's unweighted `KETAMA` is a
//! different continuum, which is not supported.
//!
//! (Jones: libketama, 2007. Checked against libmemcached 1.1.4, twemproxy 0.5.0 and spymemcached
//! 2.12.3: `tests/fixtures/ketama`. The last column was observed only for twemproxy.)

use md5::{Digest, Md5};

use crate::{Handle, Weight, rounding::Rounded};

/// The nominal number of points per server, at equal weights and without rounding.
pub(crate) const POINTS_PER_SERVER: u64 = 160;
/// The port that clients leave out of a server's name.
pub(crate) const DEFAULT_PORT: u16 = 11_211;
/// twemproxy formats `name-g` into a buffer that holds this many bytes.
const TWEMPROXY_LABEL_BYTES: usize = 272;

/// The client whose continuum to reproduce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KetamaClient {
    /// libmemcached with `MEMCACHED_BEHAVIOR_KETAMA_WEIGHTED`, and what is built on it.
    #[default]
    Libmemcached,
    /// twemproxy (nutcracker) 0.5 on x86-64.
    Twemproxy,
    /// spymemcached's `KetamaNodeLocator`.
    Spymemcached,
}

/// A cache server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KetamaServer {
    /// The server's name as the client formats it; see [`server_name`].
    pub name: String,
    /// The handle that lookups return for this server.
    pub handle: Handle,
    /// The server's relative share. With weight 0 it owns nothing and does not count as a server.
    pub weight: Weight,
}

/// A ketama continuum: points and their servers. Memory: 8 bytes per point, about 1,280 per server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ketama {
    /// Sorted by point, each once.
    points: Vec<(u32, Handle)>,
    empty_key_hash: u32,
}

/// Why a continuum cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KetamaError {
    /// Every weight is 0, or too small for one group of points.
    #[error("no eligible server: every weight is too small for a point on the ring")]
    NoEligibleServer,
    /// Two servers share a handle, or one has the reserved [`Handle::NONE`].
    #[error("handle {handle} is reserved or assigned to two servers")]
    Handle {
        /// The offending handle.
        handle: u16,
    },
    /// Two servers share a name.
    #[error("server {name:?} is listed twice")]
    Twice {
        /// The offending name.
        name: String,
    },
}

/// A server's name as libmemcached and twemproxy write it: without the port if it is 11211.
#[must_use]
pub fn server_name(host: &str, port: u16) -> String {
    match port {
        DEFAULT_PORT => host.to_owned(),
        port => format!("{host}:{port}"),
    }
}

impl Ketama {
    /// The continuum of `servers`, in the client's order.
    ///
    /// # Errors
    /// The first [`KetamaError`] found.
    pub fn new(client: KetamaClient, servers: &[KetamaServer]) -> Result<Self, KetamaError> {
        let mut handles: Vec<_> = servers.iter().map(|server| server.handle).collect();
        if let Err(crate::tokens::TokensError::Handle { handle }) =
            crate::tokens::distinct(&mut handles)
        {
            return Err(KetamaError::Handle { handle });
        }
        let mut names: Vec<_> = servers.iter().map(|server| &server.name).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            let name = pair[0].clone();
            return Err(KetamaError::Twice { name });
        }
        let mut eligible: Vec<_> = servers
            .iter()
            .filter(|server| server.weight.get() > 0)
            .collect();
        let total = eligible
            .iter()
            .map(|server| u64::from(server.weight.get()))
            .sum();
        let equal = eligible
            .windows(2)
            .all(|pair| pair[0].weight == pair[1].weight);

        let twemproxy = client == KetamaClient::Twemproxy;
        if twemproxy {
            // twemproxy sorts the servers when it reads its configuration.
            eligible.sort_by_key(|server| (server.name.len(), &server.name));
        }
        let mut points = Vec::new();
        for server in &eligible {
            let groups = match client {
                KetamaClient::Spymemcached if equal => POINTS_PER_SERVER / 4,
                _ => groups(server.weight, total, eligible.len() as u64),
            };
            for group in 0..groups {
                let mut label = format!("{}-{group}", server.name).into_bytes();
                if twemproxy {
                    label.truncate(TWEMPROXY_LABEL_BYTES);
                }
                let digest = Md5::digest(label);
                let (quarters, _) = digest.as_slice().as_chunks::<4>();
                let point = |bytes: &[u8; 4]| (u32::from_le_bytes(*bytes), server.handle);
                points.extend(quarters.iter().map(point));
            }
        }
        // The sort is stable, so equal points are still in the order of the servers.
        match client {
            KetamaClient::Libmemcached | KetamaClient::Twemproxy => {}
            KetamaClient::Spymemcached => points.reverse(),
        }
        points.sort_by_key(|(point, _)| *point);
        points.dedup_by_key(|(point, _)| *point);
        if points.is_empty() {
            return Err(KetamaError::NoEligibleServer);
        }
        Ok(Self {
            points,
            empty_key_hash: if twemproxy { 0 } else { md5_32(b"") },
        })
    }

    /// The points with their servers, sorted and unique. Never empty.
    #[must_use]
    pub fn points(&self) -> &[(u32, Handle)] {
        &self.points
    }

    /// The owner of `key`. One MD5 and a binary search.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Handle {
        self.owner_of_hash(match key {
            [] => self.empty_key_hash,
            _ => md5_32(key),
        })
    }

    /// The owner of a key hash that the caller computed, for example with [`twemproxy_fnv1a_64`].
    #[must_use]
    pub fn owner_of_hash(&self, hash: u32) -> Handle {
        let at = self.points.partition_point(|(point, _)| *point < hash);
        self.points.get(at).unwrap_or(&self.points[0]).1
    }
}

/// The number of four-point groups that a server gets under the weighted rule.
fn groups(weight: Weight, total: u64, servers: u64) -> u64 {
    let single = Rounded::<24>::of;
    let share = single(weight.get().into()).over(single(total));
    // Dividing by 4 is exact, so the order of `x 160` and `/ 4` does not matter.
    let groups = share.times(single(POINTS_PER_SERVER)).over(single(4));
    groups.times(single(servers)).floor()
}

/// How the clients hash a key: first 4 bytes, little-endian, of its MD5. [`Ketama::owner`] also
/// applies twemproxy's rule for the empty key.
#[must_use]
pub fn md5_32(key: &[u8]) -> u32 {
    let digest = Md5::digest(key);
    u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]])
}

/// twemproxy's `fnv1a_64`, its default for keys: FNV-1a in 32 bits with the lower halves of the
/// basis and the prime of 64 bits. Bytes are sign-extended, as C's `char` is on x86-64, and the
/// empty key hashes to 0.
#[must_use]
pub fn twemproxy_fnv1a_64(key: &[u8]) -> u32 {
    if key.is_empty() {
        return 0;
    }
    key.iter().fold(0x8422_2325, |state: u32, byte| {
        (state ^ i32::from(*byte as i8) as u32).wrapping_mul(0x0000_01b3)
    })
}
