-- The operations on a server that receives images. Follows replay.lua.
-- Arguments: the phase; the size that was offered, or for `store` 1 if large keys cost too much; then an image and a replay, or nothing, per entry.
-- The phase is empty unless the slot is in a transition. It is then move, or between two servers soak or rollback.
local phase, offered = ARGV[6], tonumber(ARGV[7])

local function entry(i)
  return KEYS[2 + i], string.sub(ARGV[5 * i + 3], 1, 1), unpack(ARGV, 5 * i + 4, 5 * i + 7)
end

-- The epoch of an entry's key on the sender.
local function image_epoch(i)
  return tonumber(string.sub(ARGV[5 * i + 3], 2)) or 0
end

-- `offer` asks whether an image is needed here. Result: Needed, Wait for a turn, or Superseded.
if op == 'offer' then
  local key, _, version = entry(1)
  local held, turn = version_against(key, image_epoch(1)), turn_of('receive', key, offered)
  if not held or held >= tonumber(version) then return 'S' end
  if must_wait(turn) then return 'W' end
  delay_turn(turn, offered, UNTIL_DELIVERY)
  return 'N'
end

-- A move may take a full server above its limit by a tenth, or by 16 MiB. fence.lua has the same rule.
local function has_reserve()
  local info = call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local used = tonumber(string.match(info, '\nused_memory:(%d+)') or math.huge)
  local uncounted = tonumber(string.match(info, '\nmem_not_counted_for_evict:(%d+)') or 0)
  return used - uncounted <= limit + math.max(limit / 10, 16 * MIB)
end

-- The slot's part in the transition, also after it has stopped tracking writes.
local function role()
  return call('HGET', copy, marks and slot or 'u' .. slot)
end

-- The agent reports these counts. A key counts once while the slot tracks writes. A gateway's ACL lacks HINCRBY.
local function count_drop(key, reason)
  local is_source = (op == 'store' and phase == 'soak') or role() == 'source'
  local field = (is_source and 'out:' or 'in:') .. reason
  local total = tonumber(call('HGET', copy, field)) or 0
  local is_counted = marks and call('HSET', copy, 'd' .. mark_of(key), 1) == 0
  -- The first unreadable key can abort the change, so it always counts.
  if is_counted and (reason ~= 'unreadable' or total > 0) then return end
  call('HSET', copy, field, total + 1)
  if is_source then call('HSET', copy, 'out:slot', slot) end
end

-- Lists a slot that has dropped a write, for the agent. fence.lua has the same function.
local function note_gap(slot)
  local listed, item = redis.call('HGET', fence, 'dropped') or '', ' ' .. slot .. ' '
  if not string.find(listed, item, 1, true) then redis.call('HSET', fence, 'dropped', listed .. item) end
end

-- Adds a write to `record`, a value of vSLOT. fence.lua has the same function. Returns the new value, and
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

-- With several replicas, writes are often out of order.
local disorder = is_moving and 'unordered' or 'conflict'

-- `store` applies the owner's images. `merge` applies the former owner's, before commands on the new one.
-- `deliver` applies a fetched image, if the key has a version of its own. It precedes one of the other two,
-- which drop the key unless their image without a dump is superseded by then.
-- Result: a letter for each entry: Stored or superseded, Dropped or Refused.
local is_outdated, outcomes = is_behind(), {}
-- This write changes nothing, and fails if memory is full. From here on, the script enforces the limit.
local is_full = failed(try('HSET', fence, 'token', head[1]))
if is_full then ignore_memory_limit() end
local is_exhausted = is_full and not ((marks or is_moving) and has_reserve())
-- After the switch, an image is needed for a rollback, or by a command that is about to run.
local has_room = not is_full or ((phase == 'soak' or phase == 'rollback') and not is_exhausted)

-- `store` starts with the replays. Unless all succeed, it returns their letters, and must be called again.
-- Incomplete means that the rule per slot needs a dump that the owner has omitted.
if op == 'store' and ARGV[4] ~= '0' then
  for i = 1, count do
    local key, _, _, deadline, _, replay = entry(i)
    local is_omitted = tonumber(deadline) == OMITTED
    local held = (is_omitted or replay ~= '') and version_against(key, image_epoch(i))
    if is_omitted and not held and not is_outdated then return 'I' end
    outcomes[i] = held and replay ~= '' and accept_replay(key, held, replay, has_room) or 'S'
  end
  local letters = table.concat(outcomes)
  if string.find(letters, '[^S]') then return letters end
end

local function restore(key, deadline, dump)
  local here = shifted(tonumber(deadline), clock_offset)
  -- RESTORE takes 0 to mean no deadline. One that has passed deletes the key.
  if tonumber(deadline) == FOREVER then here = 0 end
  return not failed(try('RESTORE', key, here and digits(here) or deadline, dump, 'REPLACE', 'ABSTTL'))
end

local orders_keys = op == 'store' and ARGV[4] == '0' and head[4]
local record = orders_keys and (call('HGET', fence, 'v' .. slot) or '0 0')
local stops_tracking, newest, first_record, is_stored = false, nil, record, {}

local function save_versions()
  if newest then raise(newest) end
  if newest and record then call('HSET', fence, 'v' .. slot, record) end
end
