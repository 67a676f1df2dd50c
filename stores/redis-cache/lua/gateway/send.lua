-- The operations on a key's owner or former owner. Follows common.lua.

-- Whether a key has a helper's write from an epoch that this fence has yet to reach. That write came from a new
-- owner, which alone may give the key further versions.
local function has_left(key_epoch)
  return key_epoch > tonumber(head[2])
end

-- Outside a transaction, other writes can come between a command and its `stamp`, which may never run.
-- So each command adds 1 to the versions, and the gateway finds any other change by counting.
if op == 'call' then
  local versions = {}
  for i = 1, count do
    local key = KEYS[2 + i]
    local version, key_epoch = version_of(key)
    if version and version > 0 then versions[key] = {version + (exists(key) and 1 or 2), key_epoch} end
  end
  local reply = run_command()
  for key, pair in pairs(versions) do
    local version, key_epoch = unpack(pair)
    if has_left(key_epoch) then
      clear_base(key)
    else
      raise(version)
      mark(key, version, key_epoch)
    end
  end
  for i = 1, is_based and count or 0 do mark(KEYS[2 + i]) end
  return reply
end

-- The version that a replay of this owner's next write would start from, or nil.
local function replica_base(key)
  if not is_based then return nil end
  local version, suits = keyed_version('', key)
  return suits and version or nil
end

-- `begin` precedes commands that may be replayed. Result: each entry's version and length, or nothing.
if op == 'begin' then
  local states = {}
  for i = 1, count do
    local key = KEYS[2 + i]
    local version = version_of(key) or replica_base(key)
    states[i] = version and exists(key) and {version, length_of(key)} or {}
  end
  return states
end

local function read(key)
  local deadline = deadline_of(key)
  local dump = call('DUMP', key)
  if not dump then return ABSENT, '' end
  return shifted(deadline, -clock_offset) or deadline, dump
end

-- `fetch` reads the current image of one key, whose earlier image had no dump. Argument: the largest dump in
-- bytes. Result: the image, which is LARGE unless it is this call's turn.
if op == 'fetch' then
  local key, limit = KEYS[3], tonumber(ARGV[6])
  local version, key_epoch = version_of(key)
  if version and version > 0 then
    local estimate = memory_of(key, FEW)
    local turn = turn_of('send', key, estimate)
    if must_wait(turn) then return {{exact_rule(key_epoch), version, LARGE, digits(estimate), 0}} end
    ignore_memory_limit()
    local memory = memory_of(key, ALL)
    if memory <= 4 * limit then
      delay_turn(turn, memory, AFTER_FETCH)
      local deadline, dump = read(key)
      note_dump(key, 0, dump)
      if #dump <= limit then return {{exact_rule(key_epoch), version, deadline, dump, 0}} end
    end
    -- The key cannot move, so later writes need not try.
    mark(key)
  end
  return {{LOOSE, 0, DROPPED, '', 0}}
end
