// Package keyhash implements the key hashes that proto/vectors/README.md specifies.
package keyhash

import (
	"bytes"
	"crypto/md5"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"slices"
	"strings"

	"github.com/dchest/siphash"
	"github.com/twmb/murmur3"
	"github.com/zeebo/xxh3"
)

type function uint8

const (
	xxh3Hash function = iota
	sipHash
	murmur3Hash
	md5Hash
	fnvHash
	crc32Hash
)

// names is indexed by function.
var names = []string{"xxh3-64", "siphash-2-4", "murmur3-x64-128", "md5-64", "fnv1a-mix-64", "crc32-mix"}

// A Hasher hashes the keys of one ring. It is safe for concurrent use.
type Hasher struct {
	seed     uint64
	function function
	hashTags bool
	// prefixCRC is the CRC-32 of the seed prefix.
	prefixCRC uint32
}

// New returns the named hash. The suffix "+tags" on the name also turns on hash tags.
func New(name string, seed uint64, hashTags bool) (Hasher, error) {
	base, suffixed := strings.CutSuffix(name, "+tags")
	index := slices.Index(names, base)
	if index < 0 {
		return Hasher{}, fmt.Errorf("unknown hash %q, expected one of %s", name, strings.Join(names, ", "))
	}
	h := Hasher{seed: seed, function: function(index), hashTags: hashTags || suffixed}
	h.prefixCRC = crc32.ChecksumIEEE(h.appendPrefix(nil))
	return h, nil
}

// Sum returns the hash of key. With 2^k slots, its top k bits are the slot.
func (h Hasher) Sum(key []byte) uint64 {
	if h.hashTags {
		key = tag(key)
	}
	switch h.function {
	case xxh3Hash:
		return xxh3.HashSeed(key, h.seed)
	case sipHash:
		return siphash.Hash(h.seed, 0, key)
	case murmur3Hash:
		h1, _ := murmur3.SeedSum128(h.seed, h.seed, key)
		return h1
	case md5Hash:
		return h.md5(key)
	case fnvHash:
		return h.fnv(key)
	default:
		return h.crc32(key)
	}
}

// PlainXXH3 reports whether Sum is xxh3.HashSeed of the whole key, and with which seed.
func (h Hasher) PlainXXH3() (seed uint64, ok bool) {
	return h.seed, h.function == xxh3Hash && !h.hashTags
}

func (h Hasher) md5(key []byte) uint64 {
	var buffer [md5.Size]byte
	digest := md5.New()
	digest.Write(h.appendPrefix(buffer[:0]))
	digest.Write(key)
	return binary.LittleEndian.Uint64(digest.Sum(buffer[:0]))
}

func (h Hasher) fnv(key []byte) uint64 {
	var buffer [8]byte
	digest := fnv.New64a()
	digest.Write(h.appendPrefix(buffer[:0]))
	digest.Write(key)
	return mix64(digest.Sum64())
}

// crc32 avoids crc32.Update, whose argument escapes: every caller's key would move to the heap,
// whichever hash the ring uses.
func (h Hasher) crc32(key []byte) uint64 {
	crc := ^h.prefixCRC
	for _, b := range key {
		crc = crc32.IEEETable[byte(crc)^b] ^ crc>>8
	}
	return mix64(uint64(^crc))
}

// appendPrefix appends the bytes that precede the key in a hash without a seed of its own.
func (h Hasher) appendPrefix(buffer []byte) []byte {
	if h.seed == 0 {
		return buffer
	}
	return binary.LittleEndian.AppendUint64(buffer, h.seed)
}

// tag returns the bytes between the first "{" and the next "}", or the key if there are none.
func tag(key []byte) []byte {
	if open := bytes.IndexByte(key, '{'); open >= 0 {
		rest := key[open+1:]
		if length := bytes.IndexByte(rest, '}'); length > 0 {
			return rest[:length]
		}
	}
	return key
}

// mix64 is MurmurHash3's finalizer.
func mix64(x uint64) uint64 {
	x = (x ^ x>>33) * 0xff51afd7ed558ccd
	x = (x ^ x>>33) * 0xc4ceb9fe1a85ec53
	return x ^ x>>33
}
