-- How a replica orders and replays the writes of each key. Follows receive.lua.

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
  -- The plus sign tells the agent that no write has been dropped yet.
  if phase == '' and offered == 1 then note_gap('+' .. slot) end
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
