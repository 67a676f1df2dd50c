-- Checks a request against the agent's fence and runs it. See docs/internals/redis.md.
-- KEYS: annulus:fence, annulus:copy, then the entries.
-- ARGV: operation, generation, epoch, one slot per entry, then the operation's arguments.
-- The operation may be followed, after a space, by RUN REPLID [RING/NODE CLUSTER INCARNATION].
-- Reply: status, the fence's epoch, then the results.
local OK, STALE, UNREADY = 0, 1, 2
-- Epoch 0 tells the client that the node has no fence here, so that it connects again.
local UNFENCED = {UNREADY, 0}
local fence, copy = KEYS[1], KEYS[2]
local op, run, replid, holder, lineage = string.match(ARGV[1], '(%S*) ?(%S*) ?(%S*) ?(%S*) ?(.*)')
local generation, epoch = tonumber(ARGV[2]), tonumber(ARGV[3])
-- The number of slots. The entries of a transfer share one.
local count = (op == 'dump' or op == 'restore') and 1 or #KEYS - 2

local function failed(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

local function starts(text, prefix)
  return string.sub(text, 1, #prefix) == prefix
end

local function written_field(key)
  return 'w' .. string.sub(redis.sha1hex(key), 1, 12)
end

-- A move may take a full server above its limit by a tenth, or by 16 MiB.
local function has_reserve()
  local info = redis.call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local used = tonumber(string.match(info, '\nused_memory:(%d+)') or math.huge)
  local uncounted = tonumber(string.match(info, '\nmem_not_counted_for_evict:(%d+)') or 0)
  return used - uncounted <= limit + math.max(limit / 10, 16 * 1048576)
end

-- The agent reports these counts. `role` is set while the slot tracks writes, and a key then counts once.
local function count_drop(key, slot, role, reason)
  if role and redis.call('HSET', copy, 'd' .. written_field(key), 1) == 0 then return end
  role = role or redis.call('HGET', copy, 'u' .. slot)
  if role then redis.pcall('HINCRBY', copy, (role == 'source' and 'out:' or 'in:') .. reason, 1) end
  if role == 'source' then redis.call('HSET', copy, 'out:slot', slot) end
end

-- Lists a slot that has dropped a write, for the agent. gateway/receive.lua has the same function.
local function note_gap(slot)
  local listed, item = redis.call('HGET', fence, 'dropped') or '', ' ' .. slot .. ' '
  if not string.find(listed, item, 1, true) then redis.call('HSET', fence, 'dropped', listed .. item) end
end

-- Adds a write to `record`, a value of vSLOT. gateway/receive.lua has the same function. Returns the new value, and
-- 'newest' or 'superseded' if the write's place among those of its key is known.
local function order_write(record, key, version)
  local NAME, ITEM, MOST_ITEMS, MICROSECONDS = 22, 38, 64, 2000000
  local written_in, last, since, rest = string.match(record, '(%d+) (%d+) ?(%d*)()')
  local recent = string.sub(record, rest)
  if since == '' then since = last end
  -- A write of a newer epoch follows all recorded ones, even if another owner's clock gave them higher versions.
  if tonumber(written_in) ~= epoch then since, recent = 0, '' end
  -- An odd version is from an owner that has lost its earlier ones. Its clock may have been set back since.
  if version % 2 == 1 then since, recent = math.max(tonumber(last), version), '' end
  local name, place = ' ' .. string.sub(redis.sha1hex(key), 1, NAME - 2) .. ':', nil
  local at = string.find(recent, name, 1, true)
  local held = at and tonumber(string.sub(recent, at + NAME, at + ITEM - 1)) or 0
  if version > tonumber(since) and version ~= held then place = version > held and 'newest' or 'superseded' end
  if place == 'newest' then
    if at then recent = string.sub(recent, 1, at - 1) .. string.sub(recent, at + ITEM) end
    recent = recent .. name .. string.format('%016.0f', version)
  end
  last = math.max(tonumber(last), version)
  since = math.max(tonumber(since), last - MICROSECONDS)
  while recent ~= '' do
    local oldest = tonumber(string.sub(recent, NAME + 1, ITEM))
    if oldest > since and #recent <= MOST_ITEMS * ITEM then break end
    since, recent = math.max(since, oldest), string.sub(recent, ITEM + 1)
  end
  return string.format('%.0f %.0f %.0f', epoch, last, since) .. recent, place
end

-- A key's mark starts with this, which tells two keys with the same field apart.
local function mark_prefix(key)
  return string.sub(redis.sha1hex(key), 13, 24)
end

-- The same result as order_write's second, from the key's mark. gateway/common.lua describes marks and their order.
local function place_by_mark(key, version)
  local mark = redis.call('HGET', copy, written_field(key))
  if not mark then return 'newest' end
  local key_epoch, held = string.match(mark, '^' .. mark_prefix(key) .. ':?(%d*)[: ](%d+)$')
  if not held then return nil end
  key_epoch = tonumber(key_epoch) or 0
  -- An earlier epoch may have had another owner, with another clock.
  if key_epoch ~= epoch then return key_epoch < epoch and 'newest' or 'superseded' end
  -- The versions are equal if a gateway has brought this write.
  return version > tonumber(held) and 'newest' or 'superseded'
end

-- A key of another type counts as absent, as it does for MGET.
local function value_of(key)
  local value = redis.pcall('GET', key)
  if not failed(value) then return value end
  if not starts(value.err, 'WRONGTYPE') then error(value) end
  return false
end

local head = redis.call('HMGET', fence,
  'run', 'generation', 'epoch', 'down', 'converting', 'holder', 'lineage', 'replid', 'refills')
if not head[1] then return UNFENCED end

-- This deletion changes nothing, but fails wherever writes do.
local attempt = (op == 'get' or op == 'dump') and redis.pcall('HDEL', fence, '')
local refusal = failed(attempt) and attempt.err or ''
if starts(refusal, 'READONLY') then return UNFENCED end
local frozen = starts(refusal, 'MISCONF') or starts(refusal, 'NOREPLICAS')
if run == '' or (refusal ~= '' and not frozen) then
  local replication = redis.call('INFO', 'replication')
  if not string.find(replication, 'role:master', 1, true) then return UNFENCED end
  replid = string.match(replication, 'master_replid:(%w+)') or '0'
  if run == '' then run = string.match(redis.call('INFO', 'server'), 'run_id:(%w+)') end
end

-- A fence that came from a file or from another server has another run ID.
if run ~= head[1] then return UNFENCED end
-- As a replica, the server may have received an old copy of its own fence and entries.
if head[8] and replid ~= head[8] then return UNFENCED end
if holder ~= '' and (holder ~= head[6] or not starts(head[7], lineage .. ' ')) then return UNFENCED end
local fenced = tonumber(head[3])
if generation < tonumber(head[2]) then return {STALE, fenced} end
if generation > tonumber(head[2]) or head[5] == '1' then return {UNREADY, fenced} end

-- Writers skip a replica that is down. Its agent may not know that yet, or be unable to record it.
local conditional = op == 'add' or op == 'touch'
local down = (op == 'get' and ARGV[4 + count]) or (conditional and ARGV[8])
local suspect = frozen or (down and epoch > fenced and (head[4] == '1' or down == '1'))
for i = 1, count do
  local state = redis.call('HGET', fence, ARGV[3 + i])
  if not state then return {epoch < fenced and STALE or UNREADY, fenced} end
  local floor, shared = string.match(state, '(%d+) (%d)')
  if epoch < tonumber(floor) then return {STALE, fenced} end
  if suspect and shared == '1' then return {UNREADY, fenced} end
end

local function is_shared(slot)
  return string.match(redis.call('HGET', fence, slot), '%d+ (%d)') == '1'
end

-- For a write that goes to other servers too. The agent may not know yet that the slot is shared.
local function is_moving(slot)
  return redis.call('HGET', copy, slot) or not is_shared(slot)
end

-- Whether a writer should wait for the agent to reach its epoch. A dead agent delays writes for only 2 s.
local function awaits_agent()
  local time = redis.call('TIME')
  local now = time[1] * 1000000 + time[2]
  local since = string.match(redis.call('HGET', fence, 'awaited') or '', '^' .. head[3] .. ' (%d+)$')
  if since then return math.abs(now - since) < 2000000 end
  return not failed(redis.pcall('HSET', fence, 'awaited', string.format('%s %.0f', head[3], now)))
end

local reply = {OK, fenced}

if op == 'get' then
  for i = 1, count do reply[2 + i] = value_of(KEYS[2 + i]) end
  return reply
end

if op == 'probe' then
  local counting = redis.call('EXISTS', copy) == 1
  -- After a deletion, a full server counts too.
  if counting then redis.pcall('HDEL', fence, '') end
  for i = 1, count do
    reply[2 + i] = redis.call('EXISTS', KEYS[2 + i])
    if counting then redis.pcall('HINCRBY', copy, reply[2 + i] == 1 and 'hits' or 'misses', 1) end
  end
  return reply
end

if op == 'set' or op == 'del' or conditional then
  local key, slot, order, value, ttl = KEYS[3], ARGV[4], ARGV[5], ARGV[6], ARGV[7]
  local last = redis.call('HGET', fence, 'v' .. slot) or '0 0'
  local last_epoch, last_version = string.match(last, '(%d+) (%d+)')
  -- An earlier write may have reached a replica that this client does not know.
  if epoch < tonumber(last_epoch) then return {STALE, tonumber(last_epoch)} end
  -- The write would get a negative version. A move would lose its key, and a replica that lacks one gets no slot.
  local is_ahead = order == 'first' and epoch > fenced
  if is_ahead and (head[9] or is_moving(slot)) and awaits_agent() then return {UNREADY, fenced} end

  if conditional then
    local held = value_of(key)
    local is_own = ARGV[9] == '1' and held == value
    if (op == 'add' and held and not is_own) or (op == 'touch' and not held) then
      -- A replica must fail here too.
      redis.call('HDEL', fence, '')
      return {OK, fenced, ''}
    end
    if op == 'touch' then value, reply[4] = held, order == 'first' and held or '' end
  end

  local is_owner = order == 'only' or order == 'first'
  local version, store = tonumber(last_version), op ~= 'del'
  local deadline = not is_owner and ARGV[8]
  local record, place, is_late
  local role, mark = redis.call('HGET', copy, slot), 1
  -- A server that loses its fence loses this role too, for the rest of the move.
  local orders_by_mark = not head[9] and (role == 'source' or role == '1')
  local function versioned_mark(number)
    return string.format('%s:%.0f:%.0f', mark_prefix(key), epoch, number)
  end
  if order == 'first' then
    local now = redis.call('TIME')
    version = math.max(version + 1, now[1] * 1000000 + now[2])
    -- The version is odd if this server may have lost its earlier ones. See order_write.
    local lost = head[9] and redis.call('HEXISTS', fence, 'lost') or orders_by_mark and 0 or 1
    version = version + (version + lost) % 2
    if orders_by_mark and not is_ahead then mark = versioned_mark(version) end
    -- The other servers get this deadline, because a TTL would start when it arrives.
    local ends = store and ttl ~= '0' and now[1] * 1000 + math.floor(now[2] / 1000) + ttl
    if ends and ends < 2 ^ 53 then
      deadline = string.format('%.0f', ends)
      reply[4], reply[5] = reply[4] or '', deadline
    end
  elseif is_owner then
    -- The slot is not shared yet, so the bulk copy will bring this write. A mark would leave the key without an order.
    if orders_by_mark and epoch <= fenced and not is_shared(slot) then role = nil end
  else
    if head[9] and tonumber(order) > 0 then record, place = order_write(last, key, tonumber(order)) end
    if orders_by_mark and tonumber(order) > 0 and tonumber(order) % 2 == 0 then
      place = place_by_mark(key, tonumber(order))
      if place == 'newest' or tonumber(order) > version then mark = versioned_mark(tonumber(order)) end
    end
    if place == 'superseded' then return {OK, fenced, last_version} end
    store = store and (tonumber(order) > version or place == 'newest')
    is_late = math.abs(tonumber(order)) <= version and not place
    version = math.max(version, math.abs(tonumber(order)))
  end

  -- Redis enforces maxmemory only until a script's first write, so deletions come last.
  local is_dropped = false
  local is_full = role and failed(redis.pcall('HSET', copy, written_field(key), mark))
  -- A rollback needs the key.
  if is_full and role == 'source' and not is_owner and has_reserve() then redis.call('HDEL', fence, '') end
  if store then
    local expiry = deadline and {'PXAT', deadline} or ttl ~= '0' and {'PX', ttl} or {}
    local result = redis.pcall('SET', key, value, unpack(expiry))
    -- A full server accepts a new deadline for a value that it has.
    if failed(result) and (op == 'touch' or not is_owner) and value_of(key) == value then
      redis.call('HDEL', fence, '')
      result = redis.pcall('SET', key, value, unpack(expiry))
    end
    if failed(result) and is_owner then return result end
    is_dropped = failed(result)
  end
  local is_removed = (is_dropped or not store) and redis.call('UNLINK', key) == 1
  -- A late deletion may have removed a newer value.
  if is_dropped or (op ~= 'del' and not store) or (is_late and is_removed) then note_gap(slot) end
  if is_full then redis.call('HSET', copy, written_field(key), mark) end
  if is_dropped or (op ~= 'del' and not store) then count_drop(key, slot, role, is_dropped and 'full' or 'conflict') end
  -- Gateways can drop other keys of a slot that tracks no writes, so this is the last resort.
  if is_full and is_dropped and not has_reserve() then
    redis.call('HSET', copy, 'u' .. slot, role)
    redis.call('HDEL', copy, slot)
  end
  reply[3] = string.format('%.0f', version)
  if order ~= 'only' then redis.call('HSET', fence, 'v' .. slot, record or ARGV[3] .. ' ' .. reply[3]) end
  -- Stops an importer, whose next copy could undo this write.
  redis.pcall('HDEL', 'annulus:import', 'claim')
  -- A negative version only invalidates. If this fence were lost now, its lagging agent would
  -- rebuild one that admits writers who do not know the other replicas.
  if epoch > fenced then reply[3] = '-' .. reply[3] end
  return reply
end
