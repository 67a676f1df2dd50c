"""The six hashes of keys, each named on the wire and so part of the protocol.

``of(name)`` gives a function (seed, key) -> u64. ``xxh3-64`` comes from the package ``xxhash``.
``ring/src/hash.rs`` says which function, half, byte order and place of the seed each name means.
"""

import hashlib
import struct
import zlib
from typing import Callable, Dict

from xxhash import xxh3_64_intdigest

Hash = Callable[[int, bytes], int]

_M32 = (1 << 32) - 1
_M64 = (1 << 64) - 1


class UnknownHash(ValueError):
    """A name that is none of ``NAMES``: keys cannot be placed, so this package is too old."""


def mix64(x: int) -> int:
    """MurmurHash3's finaliser (Austin Appleby, 2011)."""
    x = (x ^ x >> 33) * 0xFF51AFD7ED558CCD & _M64
    x = (x ^ x >> 33) * 0xC4CEB9FE1A85EC53 & _M64
    return x ^ x >> 33


def _rotl(x: int, n: int) -> int:
    return (x << n | x >> 64 - n) & _M64


def _before(seed: int, key: bytes) -> bytes:
    """Seed 0 leaves the key alone, so that published values of the function hold."""
    return key if seed == 0 else seed.to_bytes(8, "little") + key


# SipHash-2-4 (Aumasson, Bernstein: SipHash, 2012) under the key (seed, 0).


def _sip_rounds(v0: int, v1: int, v2: int, v3: int, count: int):
    for _ in range(count):
        v0 = v0 + v1 & _M64
        v1 = _rotl(v1, 13) ^ v0
        v0 = _rotl(v0, 32)
        v2 = v2 + v3 & _M64
        v3 = _rotl(v3, 16) ^ v2
        v0 = v0 + v3 & _M64
        v3 = _rotl(v3, 21) ^ v0
        v2 = v2 + v1 & _M64
        v1 = _rotl(v1, 17) ^ v2
        v2 = _rotl(v2, 32)
    return v0, v1, v2, v3


def siphash_2_4(seed: int, key: bytes) -> int:
    v0, v1 = seed ^ 0x736F6D6570736575, 0x646F72616E646F6D
    v2, v3 = seed ^ 0x6C7967656E657261, 0x7465646279746573
    # Whole words, then what is left with the length in the last byte.
    padded = key + bytes(7 - len(key) % 8) + bytes((len(key) & 0xFF,))
    for (word,) in struct.iter_unpack("<Q", padded):
        v0, v1, v2, v3 = _sip_rounds(v0, v1, v2, v3 ^ word, 2)
        v0 ^= word
    v0, v1, v2, v3 = _sip_rounds(v0, v1, v2 ^ 0xFF, v3, 4)
    return v0 ^ v1 ^ v2 ^ v3


# MurmurHash3 x64 with 128 bits (Austin Appleby, SMHasher, 2011), first half.


def murmur3_x64_128(seed: int, key: bytes) -> int:
    c1, c2 = 0x87C37B91114253D5, 0x4CF5AD432745937F
    h1 = h2 = seed
    whole = len(key) // 16 * 16
    for at in range(0, whole, 16):
        k1, k2 = struct.unpack_from("<QQ", key, at)
        h1 ^= _rotl(k1 * c1 & _M64, 31) * c2 & _M64
        h1 = (_rotl(h1, 27) + h2) * 5 + 0x52DCE729 & _M64
        h2 ^= _rotl(k2 * c2 & _M64, 33) * c1 & _M64
        h2 = (_rotl(h2, 31) + h1) * 5 + 0x38495AB5 & _M64
    k1, k2 = struct.unpack("<QQ", key[whole:].ljust(16, b"\0"))
    h1 ^= (_rotl(k1 * c1 & _M64, 31) * c2 & _M64) ^ len(key)
    h2 ^= (_rotl(k2 * c2 & _M64, 33) * c1 & _M64) ^ len(key)
    h1 = h1 + h2 & _M64
    h2 = h2 + h1 & _M64
    return mix64(h1) + mix64(h2) & _M64


def _md5(data: bytes):
    return hashlib.md5(data)


try:
    hashlib.md5(b"", usedforsecurity=False)
except TypeError:  # A Python whose hashlib predates the flag on this build.
    pass
else:

    def _md5(data: bytes):  # noqa: F811
        # A placement is no secret; machines that forbid MD5 for secrets still allow this.
        return hashlib.md5(data, usedforsecurity=False)


def md5_64(seed: int, key: bytes) -> int:
    """First 8 bytes, little-endian, of MD5 (RFC 1321)."""
    return int.from_bytes(_md5(_before(seed, key)).digest()[:8], "little")


def fnv1a_mix_64(seed: int, key: bytes) -> int:
    """FNV-1a (Fowler, Noll, Vo) with 64 bits, then ``mix64``."""
    state = 0xCBF29CE484222325
    for byte in _before(seed, key):
        state = (state ^ byte) * 0x100000001B3 & _M64
    return mix64(state)


def crc32_mix(seed: int, key: bytes) -> int:
    """CRC-32 as zlib computes it, widened, then ``mix64``."""
    return mix64(zlib.crc32(_before(seed, key)))


def xxh3_64(seed: int, key: bytes) -> int:
    """XXH3 with 64 bits and its own seed."""
    return xxh3_64_intdigest(key, seed)


NAMES: Dict[str, Hash] = {
    "xxh3-64": xxh3_64,
    "siphash-2-4": siphash_2_4,
    "murmur3-x64-128": murmur3_x64_128,
    "md5-64": md5_64,
    "fnv1a-mix-64": fnv1a_mix_64,
    "crc32-mix": crc32_mix,
}


def hash_tag(key: bytes) -> bytes:
    """The bytes between the first ``{`` and the next ``}`` if there are any, else the whole key."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and closed else key


def key_first(name: str) -> Callable[[bytes, int], int]:
    """Like ``of``, but (key, seed) -> u64, so that the default hash needs no Python wrapper."""
    if name == "xxh3-64":
        return xxh3_64_intdigest
    function = of(name)
    return lambda key, seed: function(seed, key)


def of(name: str) -> Hash:
    """The function of this name; ``UnknownHash`` for any other."""
    try:
        function = NAMES[name.removesuffix("+tags")]
    except KeyError:
        known = " ".join(NAMES)
        raise UnknownHash("unknown hash %r; known: %s" % (name, known)) from None
    if name.endswith("+tags"):
        return lambda seed, key: function(seed, hash_tag(key))
    return function
