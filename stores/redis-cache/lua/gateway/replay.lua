-- Runs the owner's commands in place of an image. Follows common.lua.
-- A replay is `PREVIOUS VERSION LENGTH COMMANDS`: the key's versions before and after, its length before,
-- and the commands in RESP.

local function parse_replay(replay)
  local previous, version, length, at = string.match(replay, '^(%d+) (%d+) (%d+) ()')
  return tonumber(previous), tonumber(version), tonumber(length), at
end

-- Where a replay that came early waits for its predecessor.
local function queue_of(key, previous)
  return 'q' .. mark_of(key) .. ' ' .. digits(previous)
end

-- Returns true if the commands have run, false if one has failed, and nil if the key differs from the owner's.
local function run_commands(key, replay)
  local _, _, length, at = parse_replay(replay)
  if not exists(key) then return nil end
  if length_of(key) ~= length then return nil end
  while at <= #replay do
    local words, total = {}, nil
    total, at = string.match(replay, '^%*(%d+)\r\n()', at)
    for i = 1, tonumber(total) do
      local size, first = string.match(replay, '^%$(%d+)\r\n()', at)
      words[i], at = string.sub(replay, first, first + size - 1), first + size + 2
    end
    if failed(try(unpack(words))) then return false end
  end
  return true
end

-- Returns the key's new version, or nil if it needs an image.
local function run_replay(key, held, replay)
  local previous, version = parse_replay(replay)
  local base, bytes = base_of(key)
  if held ~= previous then return nil end
  -- A key from the bulk copy has no base, because its dump may already contain the write.
  if base ~= held then return nil end
  local has_run = run_commands(key, replay)
  -- The earlier commands must not run again.
  if has_run == false then clear_base(key) end
  if not has_run then return nil end
  mark(key, version, select(2, version_of(key)))
  set_base(key, version, bytes)
  raise(version)
  return version
end

-- Runs the replays that have waited for this version. If their gateways had to send them again in order,
-- a busy key would never catch up.
local function run_queued(key, version, run)
  while version do
    local field = queue_of(key, version)
    local replay = call('HGET', copy, field)
    if not replay then return end
    call('HDEL', copy, field)
    version = (run or run_replay)(key, version, replay)
  end
end

-- Result: Stored or superseded, Wait for an earlier write, or an image is Needed.
local function accept_replay(key, held, replay, has_room)
  local previous, version = parse_replay(replay)
  if has_room and held < previous then
    call('HSET', copy, queue_of(key, previous), replay)
    return 'W'
  end
  call('HDEL', copy, queue_of(key, previous))
  if held >= version then return 'S' end
  if not (has_room and run_replay(key, held, replay)) then return 'N' end
  run_queued(key, version)
  return 'S'
end
