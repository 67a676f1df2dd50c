-- The gateway's steps in a write to a slot that several servers share. See docs/internals/gateway.md.
-- One script consists of deadline.lua and the files of this folder, in the order of src/gateway/steps.rs.
-- KEYS: annulus:fence, annulus:copy, then the entries, which are all in one slot.
-- ARGV: the operation; the slot; the gateway's epoch; the transition, or 0 unless the slot is moving from one
-- server to another; the smallest dump whose writes are replayed; the operation's arguments; the milliseconds
-- by which this server's clock is ahead of the gateway's; the token of the fence that the gateway has checked.
local call, try = redis.call, redis.pcall
local fence, copy, op, count = KEYS[1], KEYS[2], ARGV[1], #KEYS - 2
local head = call('HMGET', fence, 'token', 'epoch', 'session', 'refills')
if head[1] ~= ARGV[#ARGV] then return redis.error_reply('TRYAGAIN the fence has changed') end

-- Lua passes fewer than 8,000 arguments to a function.
local MOST_WORDS = 7900

-- Runs a longer deletion in parts. Other commands of that length get the error of a full server.
local function run_in_parts(first, last)
  local name, refusal = string.upper(ARGV[first]), {err = "OOM command not allowed when used memory > 'maxmemory'."}
  local repeated = ({DEL = 1, UNLINK = 1, HDEL = 2, SREM = 2, ZREM = 2, XDEL = 2, XACK = 3})[name]
  if not repeated then return refusal end
  if name == 'XDEL' or name == 'XACK' then
    -- An invalid ID must not fail a later part.
    for at = first + repeated, last do
      local time, sequence = string.match(ARGV[at], '^(%d+)%-(%d+)$')
      time = time or string.match(ARGV[at], '^%d+$')
      if not time or #time > 19 or #(sequence or '') > 19 then return refusal end
    end
  end
  local total = 0
  for from = first + repeated, last, MOST_WORDS do
    local words = {unpack(ARGV, first, first + repeated - 1)}
    for at = from, math.min(from + MOST_WORDS - 1, last) do words[#words + 1] = ARGV[at] end
    local deleted = try(unpack(words))
    if type(deleted) ~= 'number' then return deleted end
    total = total + deleted
  end
  return total
end

-- `call` is for a server that refuses transactions. Arguments: the protocol version, then a command.
local function run_command()
  redis.setresp(tonumber(ARGV[6]))
  if #ARGV - 8 > MOST_WORDS then return run_in_parts(7, #ARGV - 2) end
  return try(unpack(ARGV, 7, #ARGV - 2))
end
if op == 'call' and count == 0 then return run_command() end

-- An image is a rule, a version, a deadline on the gateway's clock, and a dump.
-- EXACT is followed by the key's epoch, unless that is 0. See version_of.
-- A replica may drop a LOOSE image's key. For a KEYED one, it asks for another image instead.
local EXACT, KEYED, LOOSE, REFUSED = 'E', 'K', 'L', 'R'
-- In place of a deadline. The last two have the key's size in place of its dump: a LARGE dump does not fit,
-- and an OMITTED one is probably not needed.
local FOREVER, ABSENT, DROPPED, LARGE, OMITTED = -1, -2, -3, -4, -5
local MIB = 1048576
local slot, epoch, clock_offset = ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[#ARGV - 1])
-- The owner of a replicated slot sets this role, so that every client marks its writes.
local BASED, slot_role = 'based', call('HGET', copy, slot)
local marks, is_based = slot_role ~= false, slot_role == BASED
-- The agent then bounds the size of annulus:copy at rest.
local keeps_bases = head[4] == '2'
local is_moving = ARGV[4] ~= '0' and ARGV[4] == head[3]
local tracks = marks and is_moving and not is_based
local last_epoch, last_version = string.match(call('HGET', fence, 'v' .. slot) or '0 0', '(%d+) (%d+)')
last_epoch, last_version = tonumber(last_epoch), tonumber(last_version)

local function failed(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

local function digits(number)
  return string.format('%.0f', number)
end

-- The same deadline on another clock. Nil for a code, and for a deadline that a Lua number cannot hold.
local function shifted(deadline, offset)
  return deadline > 0 and deadline < 2 ^ 53 and math.max(deadline + offset, 1) or nil
end

-- After a deletion, Redis lets a script write even if memory is full.
local function ignore_memory_limit()
  call('HDEL', fence, '')
end

-- The field of the key's mark, and a prefix that tells two keys with the same field apart.
local function mark_of(key)
  local digest = redis.sha1hex(key)
  return 'w' .. string.sub(digest, 1, 12), string.sub(digest, 13, 24) .. ' '
end

-- The version and the epoch of a key, which is that of its last write by a helper, or 0. Writes are ordered by that
-- epoch first: a helper does not merge the former owner's image, so its version can be below the former owner's.
-- The mark is PREFIX:EPOCH:VERSION, or PREFIX VERSION for epoch 0, which is all that a gateway of 0.6.0 can order.
-- The version is 0 for a key that was not written in this transition, and nil for one that follows the rule per slot.
local function version_of(key)
  if not tracks then return nil end
  local field, prefix = mark_of(key)
  local mark = call('HGET', copy, field)
  if not mark then return 0, 0 end
  local key_epoch, version = string.match(mark, '^' .. string.sub(prefix, 1, -2) .. ':?(%d*)[: ](%d+)$')
  if not version then return nil end
  return tonumber(version), tonumber(key_epoch) or 0
end

-- The same, but with a version that can be compared with those of an image whose key has `image_epoch`.
local function version_against(key, image_epoch)
  local version, key_epoch = version_of(key)
  if version and key_epoch ~= image_epoch then version = key_epoch < image_epoch and 0 or math.huge end
  return version, key_epoch
end

local function exact_rule(key_epoch)
  return key_epoch > 0 and EXACT .. digits(key_epoch) or EXACT
end

-- Without a version, the key follows the rule per slot until the transition ends.
local function mark(key, version, key_epoch)
  if not marks then return end
  local field, prefix = mark_of(key)
  if is_based then return call('HDEL', copy, field) end
  if version and key_epoch > 0 then prefix = string.sub(prefix, 1, -2) .. ':' .. digits(key_epoch) .. ':' end
  call('HSET', copy, field, version and prefix .. digits(version) or 1)
end

local highest = last_version
local function raise(version)
  highest = math.max(highest, version)
  ignore_memory_limit()
  call('HSET', fence, 'v' .. slot, digits(math.max(last_epoch, epoch)) .. ' ' .. digits(highest))
end

-- A key has a base while its last dump suits replays. Returns the version that came from the other server,
-- or 0 if this one made the dump, and the dump's size.
local function base_of(key)
  local version, bytes = string.match(call('HGET', copy, 'b' .. mark_of(key)) or '', '(%d+) (%d+)')
  return tonumber(version or ''), tonumber(bytes or '')
end

local function set_base(key, version, bytes)
  call('HSET', copy, 'b' .. mark_of(key), digits(version) .. ' ' .. digits(bytes))
end

local function clear_base(key)
  call('HDEL', copy, 'b' .. mark_of(key))
end

-- A dump starts with its type. Later types include hashes with field TTLs, which change without a command.
local LAST_PLAIN_TYPE = 21

local function suits_replays(dump)
  return #dump >= tonumber(ARGV[5]) and string.byte(dump) <= LAST_PLAIN_TYPE
end

local function note_dump(key, version, dump)
  if suits_replays(dump) then
    set_base(key, version, #dump)
  else
    clear_base(key)
  end
end

-- With several replicas, a key's version counts only in its own epoch, because the owner may change in the next.
-- The owner keeps it in the key's mark, which any other writer replaces, and a replica under that name after an r.
-- Returns the version or 0, and whether the key suits replays.
local function keyed_version(name, key)
  local field, prefix = mark_of(key)
  local pattern = '^' .. prefix .. digits(epoch) .. ' (%d+) (%d)$'
  local version, suits = string.match(call('HGET', copy, name .. field) or '', pattern)
  return tonumber(version or 0), suits == '1'
end

local function set_keyed_version(name, key, version, suits)
  local field, prefix = mark_of(key)
  call('HSET', copy, name .. field, prefix .. digits(epoch) .. ' ' .. digits(version) .. (suits and ' 1' or ' 0'))
end

-- Whether the slot has changed, or has had a write, in a newer epoch than the gateway's.
local function is_behind()
  return epoch < math.max(tonumber(string.match(call('HGET', fence, slot), '%d+')), last_epoch)
end

local function exists(key)
  return call('PTTL', key) ~= ABSENT
end

-- The key's length, or 0 if the ACL hides it.
local function length_of(key)
  local commands = {string = 'STRLEN', list = 'LLEN', hash = 'HLEN', set = 'SCARD', zset = 'ZCARD'}
  local command = is_allowed('TYPE', key) and commands[call('TYPE', key).ok]
  return command and is_allowed(command, key) and call(command, key) or 0
end

-- An estimate from that many members, or from all of them. 0 if the key is absent, or the server does not tell.
local FEW, ALL = 5, 0
local function memory_of(key, samples)
  local memory = try('MEMORY', 'USAGE', key, 'SAMPLES', samples)
  return type(memory) == 'number' and memory or 0
end

local function microseconds()
  local now = call('TIME')
  return now[1] * 1000000 + now[2]
end

-- Large images block a server, so it takes turns with them, however many gateways ask. The delays are in
-- microseconds per MiB. A receiver's turn lasts until the image has arrived, or its gateway seems to be gone.
local AFTER_FETCH, AFTER_DELIVERY, UNTIL_DELIVERY, LONGEST = 32000, 16000, 250000, 4000000

-- Keys below 1 MiB wait only for their own images, and the smallest ones have no turn.
local function turn_of(direction, key, bytes)
  if bytes >= MIB then return direction end
  return bytes >= MIB / 16 and direction .. mark_of(key) or nil
end

local function delay_turn(turn, bytes, per_mib)
  if not turn then return end
  local mib = bytes < MIB and bytes / MIB or math.floor(bytes / MIB)
  ignore_memory_limit()
  call('HSET', copy, turn, digits(microseconds() + math.min(mib * per_mib, LONGEST)))
end

local function must_wait(turn)
  local wait = tonumber(turn and call('HGET', copy, turn) or 0) - microseconds()
  -- A longer wait comes from a clock that was set back.
  return wait > 0 and wait <= LONGEST
end
