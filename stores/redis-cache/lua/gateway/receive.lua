-- The operations on a server that receives images. Follows replay.lua.
-- Arguments: the phase; the size that was offered, or for `store` 1 if large keys cost too much; then an image and a replay, or nothing, per entry.
-- The phase is empty unless the slot is in a transition. It is then move, or between two servers soak or rollback.
local phase, offered = ARGV[6], tonumber(ARGV[7])

local function entry(i)
  return KEYS[2 + i], unpack(ARGV, 5 * i + 3, 5 * i + 7)
end

-- `offer` asks whether an image is needed here. Result: Needed, Wait for a turn, or Superseded.
if op == 'offer' then
  local key, _, version = entry(1)
  local held, turn = version_of(key), turn_of('receive', key, offered)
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
    local held = (is_omitted or replay ~= '') and version_of(key)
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

-- The key's last version before this call, or 0, and the highest version that the record may have forgotten.
local function received(key)
  local written_in, last, since = string.match(first_record, '(%d+) (%d+) ?(%d*)')
  if tonumber(written_in) ~= epoch then return 0, 0 end
  local held = string.match(first_record, ' ' .. string.sub(redis.sha1hex(key), 1, 20) .. ':(%d+)')
  return tonumber(held or 0), tonumber(since) or tonumber(last)
end

-- Replays a write on a replica that has the version `base`. Returns the new version, or nil.
local function replay_keyed(key, base, replay)
  local previous, version = parse_replay(replay)
  if base ~= previous then return nil end
  local has_run = run_commands(key, replay)
  if has_run == false then
    call('UNLINK', key)
    note_gap(slot)
  end
  if not has_run then return nil end
  mark(key)
  set_keyed_version('r', key, version)
  record, newest = order_write(record, key, version), math.max(newest or 0, version)
  return version
end

-- Whether the leader knows that this slot lacks keys, and so refills it before a planned change of owner.
-- A released agent does not tell.
local function may_lack_keys()
  local listed = call('HGET', fence, 'lacking')
  return not listed or string.find(listed, ' ' .. slot .. ' ', 1, true)
end

-- Decides on a KEYED image. Returns its letter, and whether this server has the write by now.
local function prepare(key, version, code, replay)
  if code >= ABSENT and version > last_version then return 'S' end
  local base, held, since = keyed_version('r', key), received(key)
  if math.max(base, held) >= version then return 'S', true end
  -- The record cannot tell whether a newer image has arrived.
  if version <= math.min(since, last_version) then return 'I' end
  if code >= ABSENT then return 'S' end
  if replay ~= '' and has_room then
    local previous = parse_replay(replay)
    if replay_keyed(key, base, replay) then
      run_queued(key, version, replay_keyed)
      return 'S', true
    elseif math.max(base, held, since) < previous then
      call('HSET', copy, queue_of(key, previous), replay)
      return 'W'
    end
  end
  if code ~= LARGE then return 'N' end
  if is_full or (phase == '' and may_lack_keys()) then return 'S' end
  if phase == '' and offered == 1 then note_gap(slot) end
  return 'N'
end

if orders_keys then
  for i = 1, count do
    local key, rule, version, deadline, _, replay = entry(i)
    if replay ~= '' then call('HDEL', copy, queue_of(key, parse_replay(replay))) end
    outcomes[i] = 'S'
    if rule == KEYED and not is_outdated then
      outcomes[i], is_stored[i] = prepare(key, tonumber(version), tonumber(deadline), replay)
    end
  end
  local letters = table.concat(outcomes)
  if string.find(letters, '[^S]') then
    save_versions()
    return letters
  end
end

for i = 1, count do
  local key, rule, version, deadline, dump = entry(i)
  version = tonumber(version)
  local code, held = tonumber(deadline), rule == EXACT and version_of(key) or nil
  local applies = held and version > held
  outcomes[i] = 'S'
  if op ~= 'store' then
    if op == 'merge' and not held then mark(key) end
  elseif not held and is_outdated then
    outcomes[i] = REFUSED
  elseif not held and not is_stored[i] then
    local place
    if record then record, place = order_write(record, key, version) end
    applies = place ~= 'superseded' or code == DROPPED
    local is_late = version <= last_version and not place and not (rule == KEYED and record)
    if is_late and code >= FOREVER then code = DROPPED end
    -- A late deletion may remove a newer value.
    if is_late and code == ABSENT and exists(key) then note_gap(slot) end
  end
  if applies then
    mark(key, held and version)
    local problem
    if code < FOREVER then
      problem = code ~= ABSENT and (code == LARGE and 'large' or disorder)
    elseif not has_room and #dump > #(call('DUMP', key) or '') then
      problem, stops_tracking = 'full', is_exhausted
    elseif not restore(key, deadline, dump) then
      problem = 'unreadable'
    elseif held then
      note_dump(key, version, dump)
      if has_room then run_queued(key, version) end
    elseif rule == KEYED and record and keeps_bases and suits_replays(dump) then
      set_keyed_version('r', key, version)
      if has_room then run_queued(key, version, replay_keyed) end
    end
    if code == ABSENT or problem then call('UNLINK', key) end
    if problem then note_gap(slot) end
    if problem then
      outcomes[i] = 'D'
      -- With several replicas, images are dropped outside moves too.
      if is_moving or role() then count_drop(key, problem) end
    end
    newest = math.max(newest or 0, version)
  end
end
-- The versions of dropped keys would take memory without bound.
if stops_tracking and marks then
  call('HSET', copy, 'u' .. slot, role())
  call('HDEL', copy, slot)
end
save_versions()
if op == 'deliver' and tracks then
  delay_turn(turn_of('receive', KEYS[3], offered), memory_of(KEYS[3], ALL), AFTER_DELIVERY)
end
return table.concat(outcomes)
