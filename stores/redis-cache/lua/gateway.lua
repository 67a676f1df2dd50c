-- The gateway's steps in a write to a slot that several servers share. See docs/internals/gateway.md.
-- KEYS: annulus:fence, annulus:copy, then the entries, which are all in one slot.
-- ARGV: the operation, its arguments, and last the token of the fence that the gateway has checked.
local call, try = redis.call, redis.pcall
local fence, copy, op, count = KEYS[1], KEYS[2], ARGV[1], #KEYS - 2
local head = call('HMGET', fence, 'token', 'epoch', 'session')
if head[1] ~= ARGV[#ARGV] then return redis.error_reply('TRYAGAIN the fence has changed') end

-- For a server that refuses transactions. Arguments: the protocol version, then a command.
if op == 'call' then
  redis.setresp(tonumber(ARGV[2]))
  return try(unpack(ARGV, 3, #ARGV - 1))
end

-- The other operations start with the slot, the gateway's epoch, and the transition, or 0 unless the
-- slot is moving from one server to another. An image is a rule, a version, a TTL and a dump.
local EXACT, LOOSE, REFUSED = 'E', 'L', 'R'
-- In place of a TTL. A LARGE image has the key's size in place of its dump.
local ABSENT, DROPPED, LARGE = -2, -3, -4
local slot, epoch = ARGV[2], tonumber(ARGV[3])
local marks = call('HEXISTS', copy, slot) == 1
local tracks = marks and ARGV[4] ~= '0' and ARGV[4] == head[3]
local last_epoch, last_version = string.match(call('HGET', fence, 'v' .. slot) or '0 0', '(%d+) (%d+)')
last_epoch, last_version = tonumber(last_epoch), tonumber(last_version)

local function failed(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

-- After a deletion, Redis lets a script write even if memory is full.
local function ignore_memory_limit()
  call('HDEL', fence, '')
end

-- The field that the helpers set to 1, and a prefix that tells two keys with the same field apart.
local function mark_of(key)
  local digest = redis.sha1hex(key)
  return 'w' .. string.sub(digest, 1, 12), string.sub(digest, 13, 24) .. ' '
end

-- 0 for a key that was not written in this transition, and nil for one that follows the rule per slot.
local function version_of(key)
  if not tracks then return nil end
  local field, prefix = mark_of(key)
  local mark = call('HGET', copy, field)
  if not mark then return 0 end
  return string.sub(mark, 1, #prefix) == prefix and tonumber(string.sub(mark, #prefix + 1)) or nil
end

-- Without a version, the key follows the rule per slot until the transition ends.
local function mark(key, version)
  if not marks then return end
  local field, prefix = mark_of(key)
  call('HSET', copy, field, version and prefix .. string.format('%.0f', version) or 1)
end

local function raise(version)
  ignore_memory_limit()
  call('HSET', fence, 'v' .. slot,
    string.format('%.0f %.0f', math.max(last_epoch, epoch), math.max(last_version, version)))
end

local function microseconds()
  local now = call('TIME')
  return now[1] * 1000000 + now[2]
end

-- Large images block a server, so it takes turns with them, however many gateways ask. The delays are in
-- microseconds per MiB. A receiver's turn lasts until the image has arrived, or its gateway seems to be gone.
local AFTER_FETCH, AFTER_DELIVERY, UNTIL_DELIVERY, LONGEST = 32000, 16000, 250000, 4000000

local function delay_turn(turn, bytes, per_mib)
  local delay = math.min(math.floor(bytes / 1048576) * per_mib, LONGEST)
  ignore_memory_limit()
  call('HSET', copy, turn, string.format('%.0f', microseconds() + delay))
end

local function take_turn(turn, bytes, per_mib)
  local wait = tonumber(call('HGET', copy, turn) or 0) - microseconds()
  -- A longer wait comes from a clock that was set back.
  if wait > 0 and wait <= LONGEST then return false end
  delay_turn(turn, bytes, per_mib)
  return true
end

-- 0 if the key is absent, or the server does not tell.
local function memory_of(key)
  local memory = try('MEMORY', 'USAGE', key)
  return type(memory) == 'number' and memory or 0
end

-- `fetch` reads the current image of one key, whose earlier image was LARGE. Argument: the largest dump in bytes.
-- Result: the image, which is LARGE again unless it is this call's turn.
if op == 'fetch' then
  local key, limit = KEYS[3], tonumber(ARGV[5])
  local version, memory = version_of(key), memory_of(key)
  if version and version > 0 then
    if memory <= 4 * limit then
      version = string.format('%.0f', version)
      if not take_turn('send', memory, AFTER_FETCH) then return {{EXACT, version, LARGE, tostring(memory)}} end
      local dump = call('DUMP', key) or ''
      if #dump <= limit then return {{EXACT, version, call('PTTL', key), dump}} end
    end
    -- The key cannot move, so later writes need not try.
    ignore_memory_limit()
    mark(key)
  end
  return {{LOOSE, '0', DROPPED, ''}}
end

-- `peek` reads the former owner's images. `stamp` follows commands on the owner, and gives them a version.
-- Argument: the largest dump in bytes, or 0 for none. Result: an image of each entry, up to the one at which
-- the dumps reach that size together.
if op == 'peek' or op == 'stamp' then
  local limit, bytes, images = tonumber(ARGV[5]), 0, {}
  local next_version = math.max(last_version + 1, microseconds())
  -- A writer that is ahead of this fence may only invalidate, as in fence.lua.
  local is_ahead = epoch > tonumber(head[2])
  -- The commands have run, so a full server must record their version too.
  if op == 'stamp' then ignore_memory_limit() end
  for i = 1, count do
    local key, ttl, dump = KEYS[2 + i], DROPPED, ''
    local version = not is_ahead and version_of(key) or nil
    local rule, is_wanted = version and EXACT or LOOSE, version and version > 0
    if op == 'stamp' then
      if not version and epoch < last_epoch then rule = REFUSED end
      mark(key, version and next_version)
      version, is_wanted = next_version, rule ~= REFUSED and not is_ahead
    end
    if bytes <= limit then
      if is_wanted and limit > 0 then
        -- Serializing a huge entry would block the server. A dump is compressed, so it may still fit.
        local size = memory_of(key)
        if size <= (rule == EXACT and limit or 16 * limit) then
          dump = call('DUMP', key) or ''
          size, bytes = #dump, bytes + #dump
        end
        if size <= limit then
          ttl = call('PTTL', key)
        elseif rule == EXACT then
          ttl, dump = LARGE, tostring(size)
        else
          dump = ''
        end
      end
      images[i] = {rule, string.format('%.0f', version or 0), ttl, dump}
    end
  end
  if op == 'stamp' then raise(next_version) end
  return images
end

-- `offer` asks whether a LARGE image is needed here. Result: Needed, Wait for a turn, or Superseded.
if op == 'offer' then
  local held = version_of(KEYS[3])
  if not held or held >= tonumber(ARGV[6]) then return 'S' end
  return take_turn('receive', tonumber(ARGV[8]), UNTIL_DELIVERY) and 'N' or 'W'
end

-- A move may take a full server above its limit by a tenth, or by 16 MiB. fence.lua has the same rule.
local function has_reserve()
  local info = call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local used = tonumber(string.match(info, '\nused_memory:(%d+)') or math.huge)
  local uncounted = tonumber(string.match(info, '\nmem_not_counted_for_evict:(%d+)') or 0)
  return used - uncounted <= limit + math.max(limit / 10, 16 * 1048576)
end

-- The agent reports these counts. A key counts once while the slot tracks writes. A gateway's ACL lacks HINCRBY.
local function count_drop(key, is_source, reason)
  if marks and call('HSET', copy, 'd' .. mark_of(key), 1) == 0 then return end
  local field = (is_source and 'out:' or 'in:') .. reason
  call('HSET', copy, field, (tonumber(call('HGET', copy, field)) or 0) + 1)
  if is_source then call('HSET', copy, 'out:slot', slot) end
end

-- `store` applies the owner's images. `merge` applies the former owner's, before commands on the new one.
-- `deliver` applies a fetched image, if the key has a version of its own. It precedes one of the other two,
-- which drop the key unless their LARGE image is superseded by then.
-- Arguments: an image of each entry, then the phase of a move between two servers: soak, rollback or empty.
-- Result: a letter for each: Stored or superseded, Dropped or Refused.
local floor = tonumber(string.match(call('HGET', fence, slot), '%d+'))
local outcomes, highest = {}, nil
local phase, is_moving = ARGV[#ARGV - 1], ARGV[4] ~= '0' and ARGV[4] == head[3]
-- This write changes nothing, and fails if memory is full. From here on, the script enforces the limit.
local is_full = failed(try('HSET', fence, 'token', head[1]))
if is_full then ignore_memory_limit() end
local is_exhausted = is_full and not ((marks or is_moving) and has_reserve())
-- After the switch, an image is needed for a rollback, or by a command that is about to run.
local has_room = not is_full or (phase ~= '' and not is_exhausted)
local stops_tracking = false
for i = 1, count do
  local key, rule, version = KEYS[2 + i], ARGV[4 * i + 1], tonumber(ARGV[4 * i + 2])
  local ttl, dump = tonumber(ARGV[4 * i + 3]), ARGV[4 * i + 4]
  local held = rule == EXACT and version_of(key) or nil
  local applies = held and version > held
  outcomes[i] = 'S'
  if op ~= 'store' then
    if op == 'merge' and not held then mark(key) end
  elseif not held and epoch < math.max(floor, last_epoch) then
    outcomes[i] = REFUSED
  elseif not held then
    applies = true
    if version <= last_version and ttl ~= ABSENT then ttl = DROPPED end
  end
  if applies then
    mark(key, held and version)
    -- RESTORE takes 0 to mean no TTL.
    local lifetime = ttl == -1 and '0' or string.format('%.0f', math.max(ttl, 1))
    local problem
    if ttl < -1 then
      problem = ttl ~= ABSENT and 'unordered'
    elseif not has_room and #dump > #(call('DUMP', key) or '') then
      problem, stops_tracking = 'full', is_exhausted
    elseif failed(try('RESTORE', key, lifetime, dump, 'REPLACE')) then
      problem = 'unreadable'
    end
    if ttl == ABSENT or problem then call('UNLINK', key) end
    if problem then
      outcomes[i] = 'D'
      -- With several replicas, unordered images are dropped outside moves too.
      if is_moving or (marks and problem ~= 'unordered') then
        count_drop(key, (op == 'store' and phase == 'soak') or call('HGET', copy, slot) == 'source', problem)
      end
    end
    highest = math.max(highest or 0, version)
  end
end
-- The versions of dropped keys would take memory without bound.
if stops_tracking then call('HDEL', copy, slot) end
if highest then raise(highest) end
if op == 'deliver' and tracks then delay_turn('receive', memory_of(KEYS[3]), AFTER_DELIVERY) end
return table.concat(outcomes)
