"""Seeded random commands whose replies depend only on the commands before them."""

import hashlib
import os
import random
import re

from harness.gateway_wire import Command

SEED = int(os.environ.get("ANNULUS_SEED", "1"))
TAGS = 24
SCRIPTS = [
    "return redis.call('INCRBY', KEYS[1], ARGV[1])",
    "redis.call('SET', KEYS[2], ARGV[1]) return {redis.call('DEL', KEYS[1]), 1.5, true}",
    "redis.call('APPEND', KEYS[1], ARGV[1]) return redis.call('LPOP', KEYS[1])",
    "redis.setresp(3) return {redis.call('GET', KEYS[1]), {map={a=1}}, {double=0.5}}",
]
DIGESTS = [hashlib.sha1(script.encode()).hexdigest() for script in SCRIPTS]

# `@type` is a key with the command's tag, and `@@type` one with any tag. Set members
# are integers, because Redis returns other sets in a random order.
TEMPLATES = """
GET @string; SET @string VALUE; SET @string N; SET @string N NX EX 9000
SET @string VALUE XX GET KEEPTTL; SETEX @string 9000 N; SETNX @string N; GETDEL @string
GETEX @string PERSIST; GETSET @string N; APPEND @string VALUE; STRLEN @string
INCR @string; DECRBY @string N; INCRBYFLOAT @string 0.5; SETRANGE @string N VALUE
GETRANGE @string INDEX INDEX; MSETNX @string N @string N; LCS @string @string
SETBIT @string N 1; BITCOUNT @string; BITOP XOR @string @string @string
BITFIELD @string INCRBY u8 N N
LPUSH @list VALUE; RPUSH @list N N N; LPOP @list; RPOP @list N; LRANGE @list 0 -1
LSET @list INDEX N; LREM @list 0 N; LINSERT @list BEFORE N N; LTRIM @list 0 N
LPOS @list N; LMOVE @list @list LEFT RIGHT; LMPOP 2 @list @list LEFT
SORT @list ALPHA; SORT @set DESC STORE @list
HSET @hash N VALUE N N; HGET @hash N; HDEL @hash N; HGETALL @hash; HINCRBY @hash N N
HMGET @hash N N; HSETNX @hash N N; HLEN @hash; HSCAN @hash 0
SADD @set N N N; SREM @set N; SMEMBERS @set; SMISMEMBER @set N N; SMOVE @set @set N
SINTER @set @set; SUNIONSTORE @set @set @set; SDIFF @set @set; SINTERCARD 2 @set @set
ZADD @zset N N N N; ZADD @zset GT CH N N; ZINCRBY @zset 0.25 N; ZREM @zset N
ZRANGE @zset 0 -1 WITHSCORES; ZSCORE @zset N; ZPOPMIN @zset; ZRANK @zset N
ZUNIONSTORE @zset 2 @zset @zset AGGREGATE MAX; ZRANGESTORE @zset @zset 0 N
ZDIFF 2 @zset @zset WITHSCORES; ZMPOP 2 @zset @zset MAX
GEOADD @geo N N N; GEODIST @geo N N; GEOSEARCH @geo FROMLONLAT 5 5 BYRADIUS 400 km ASC
XADD @stream ID N VALUE; XRANGE @stream - +; XLEN @stream; XTRIM @stream MAXLEN N
XREAD COUNT 2 STREAMS @stream @stream 0 0; XGROUP CREATE @stream group 0 MKSTREAM
XREADGROUP GROUP group reader COUNT 1 STREAMS @stream >; XPENDING @stream group
PFADD @hll VALUE N; PFCOUNT @hll; PFCOUNT @hll @hll; PFMERGE @hll @hll
TYPE @any; EXPIRE @any 9000 NX; PEXPIRE @any 9000000; EXPIRE @any -1; PERSIST @any
RENAME @list @list; RENAMENX @hash @hash; COPY @zset @zset REPLACE
MGET @@string @@string @@any @@string; MSET @@string N @@string VALUE @@string N
DEL @@any @@any; UNLINK @@any @@any; EXISTS @@any @@any @@any; TOUCH @@any @@any
EVAL SCRIPT 2 @string @string N; EVALSHA DIGEST 2 @string @string N
PING; ECHO VALUE
"""
COMMANDS = [
    one.split() for line in TEMPLATES.strip().splitlines() for one in line.split(";")
]
# Not `hll`: PFCOUNT caches its result in the value, on the owner alone.
TYPES = ("string", "list", "hash", "set", "zset", "geo", "stream")


def comparable(reply: bytes) -> bytes:
    """Drops a script error's place, which the gateway's wrapper writes in one form for all servers."""
    return re.sub(rb" script: (\w+, )?on @user_script(:1)?\.", b"", reply)


class Generator:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._stream_id = 0

    def pipeline(self) -> list[Command]:
        commands: list[Command] = []
        for _ in range(self._random.choice((1, 3, 30))):
            plain = self._random.random() < 0.9
            commands += [self._command(self._tag())] if plain else self._transaction()
        return commands

    def _transaction(self) -> list[Command]:
        tags = [self._tag() for _ in range(self._random.choice((1, 3)))]
        count = self._random.randrange(6)
        body = [self._command(self._random.choice(tags)) for _ in range(count)]
        return [
            ["MULTI"],
            *body,
            ["EXEC" if self._random.random() < 0.9 else "DISCARD"],
        ]

    def _tag(self) -> int:
        return self._random.randrange(TAGS)

    def _command(self, tag: int) -> Command:
        words = [self._word(word, tag) for word in self._random.choice(COMMANDS)]
        if self._random.random() < 0.03:
            return words[: self._random.randint(1, len(words))]
        return words

    def _word(self, word: str, tag: int) -> str | bytes | int:
        choice = self._random.choice
        if word.startswith("@"):
            kind = word.lstrip("@")
            if kind == "any" or (kind != "hll" and self._random.random() < 0.03):
                kind = choice(TYPES)
            tag = self._tag() if word.startswith("@@") else tag
            return f"{{{tag}}}{kind}{choice('ab')}"
        match word:
            case "N":
                return self._random.randrange(10)
            case "INDEX":
                return self._random.randint(-3, 3)
            case "VALUE":
                return choice((b"", b"\r\n", b"-ERR", self._random.randbytes(20)))
            case "ID":
                self._stream_id += 1
                return self._stream_id
            case "SCRIPT":
                return choice(SCRIPTS)
            case "DIGEST":
                return choice([*DIGESTS, "0" * 40])
        return word
