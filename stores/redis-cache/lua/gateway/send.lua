-- The operations on a key's owner or former owner. Follows common.lua.

-- Outside a transaction, other writes can come between a command and its `stamp`, which may never run.
-- So each command adds 1 to the versions, and the gateway finds any other change by counting.
if op == 'call' then
  local versions = {}
  for i = 1, count do
    local key = KEYS[2 + i]
    local version = version_of(key)
    if version and version > 0 then versions[key] = version + (exists(key) and 1 or 2) end
  end
  local reply = run_command()
  for key, version in pairs(versions) do
    raise(version)
    mark(key, version)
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
  local version = version_of(key)
  if version and version > 0 then
    local estimate = memory_of(key, FEW)
    local turn = turn_of('send', key, estimate)
    if must_wait(turn) then return {{EXACT, version, LARGE, digits(estimate), 0}} end
    ignore_memory_limit()
    local memory = memory_of(key, ALL)
    if memory <= 4 * limit then
      delay_turn(turn, memory, AFTER_FETCH)
      local deadline, dump = read(key)
      note_dump(key, 0, dump)
      if #dump <= limit then return {{EXACT, version, deadline, dump, 0}} end
    end
    -- The key cannot move, so later writes need not try.
    mark(key)
  end
  return {{LOOSE, 0, DROPPED, '', 0}}
end

-- A replicated key's dump size is remembered if it is above 1 MiB, so that no write dumps the key in vain.
-- It counts until the key has shrunk by a quarter. `size` is the key's estimated memory.
local UNMOVABLE = 2 ^ 40
local function known_bytes(key, size)
  local memory, bytes = string.match(size >= MIB / 16 and call('HGET', copy, 'l' .. mark_of(key)) or '', '(%d+) (%d+)')
  return memory and size >= 0.75 * memory and tonumber(bytes) or 0
end

local function note_bytes(key, size, bytes)
  if bytes > MIB then
    call('HSET', copy, 'l' .. mark_of(key), digits(size) .. ' ' .. digits(bytes))
  elseif size >= MIB / 16 then
    call('HDEL', copy, 'l' .. mark_of(key))
  end
end

local function own(key, version, suits)
  if not marks then
    call('HSET', copy, slot, BASED)
    marks, is_based = true, true
  end
  if is_based then set_keyed_version('', key, version, suits) end
end

-- The next version, and whether images of it can be KEYED.
local function take_version()
  local version, lost = math.max(last_version + 1, microseconds()), 0
  -- The version is odd while this server has an unrecorded loss. See order_write in receive.lua.
  if head[4] then
    lost = call('HEXISTS', fence, 'lost')
    version = version + (version + lost) % 2
  end
  return version, keeps_bases and lost == 0 and ARGV[4] == '0'
end

-- `refetch` is `fetch` for a KEYED image. The result is LOOSE if the key is too large for any replica.
if op == 'refetch' then
  local key, limit, next_version, is_keyed = KEYS[3], tonumber(ARGV[6]), take_version()
  if not is_keyed or is_behind() then return {{REFUSED, 0, DROPPED, '', 0}} end
  local size = memory_of(key, FEW)
  local turn = (known_bytes(key, size) > MIB or size > 16 * MIB) and 'send'
  if must_wait(turn) then return {{KEYED, 0, LARGE, digits(size), 0}} end
  ignore_memory_limit()
  -- A new version would interrupt the replays on the replicas that need no image.
  local version = is_based and keyed_version('', key) or 0
  if version == 0 then
    version = next_version
    raise(version)
  end
  local memory = turn and memory_of(key, ALL) or size
  if memory <= 4 * limit then
    delay_turn(turn, memory, AFTER_FETCH)
    local deadline, dump = read(key)
    if #dump <= limit then
      note_bytes(key, size, #dump)
      own(key, version, suits_replays(dump))
      return {{KEYED, version, deadline, dump, 0}}
    end
  end
  note_bytes(key, size, UNMOVABLE)
  mark(key)
  return {{LOOSE, version, LARGE, digits(size), 0}}
end

-- `peek` reads the former owner's images. `stamp` follows commands on the owner, and gives them a version.
-- Arguments: the largest dump in bytes, or 0 for none; a digit per entry, 1 if its dump may be omitted.
-- Result: an image of each entry and its previous version, up to where the dumps reach that size together.
if op == 'peek' or op == 'stamp' then
  local limit, bytes, images, is_stamped = tonumber(ARGV[6]), 0, {}, false

  -- Returns a deadline, a dump, whether a KEYED image's dump is omitted, and whether no replica can store the key.
  local function contents(key, rule, may_omit)
    local size = memory_of(key, FEW)
    if may_omit and rule == EXACT then
      local _, dumped = base_of(key)
      if dumped and exists(key) then return OMITTED, digits(math.max(size, dumped)) end
    end
    local is_replicated, estimate = ARGV[4] == '0', size
    local known = is_replicated and known_bytes(key, size) or 0
    if may_omit and rule == KEYED and exists(key) then return known > MIB and LARGE or OMITTED, digits(size), true end
    if known > limit then return LARGE, digits(size), false, known == UNMOVABLE end
    -- Serializing a huge entry would block the server. A dump is compressed, so it may still fit.
    local most = rule == EXACT and limit or math.min(16 * limit, 256 * MIB)
    -- Under the rule per slot, the receiver deletes a LARGE key. So the key is measured, unless it has too many
    -- members for any dump to fit. A list's members are compressed together, so any number may fit.
    if size > most and rule ~= EXACT and (length_of(key) <= limit / 4 or call('TYPE', key).ok == 'list') then
      size = memory_of(key, ALL)
    end
    if size > most then
      if is_replicated then note_bytes(key, estimate, size / 16) end
      return LARGE, digits(size)
    end
    local deadline, dump = read(key)
    bytes = bytes + #dump
    if op == 'stamp' and rule == EXACT then note_dump(key, 0, dump) end
    if is_replicated then note_bytes(key, estimate, #dump) end
    if #dump > limit then return LARGE, digits(#dump) end
    return deadline, dump
  end

  -- The image of a replicated key. `base` is the version that a replay of the write would start from.
  local function keyed_image(key, version, base)
    local deadline, dump, is_omitted, is_unmovable = contents(key, KEYED, base)
    if is_unmovable then return {LOOSE, version, deadline, dump, 0} end
    local suits = is_omitted or (deadline >= FOREVER and suits_replays(dump))
    if suits or deadline == LARGE then own(key, version, suits) end
    -- Tells the agent that a write from before the end of the bulk copy may take long.
    if deadline == LARGE and call('HEXISTS', fence, 'copied') == 0 then call('HSET', copy, 'slow', 1) end
    return {KEYED, version, deadline, dump, is_omitted and base or 0}
  end

  local next_version, is_keyed = take_version()
  -- A writer that is ahead of this fence may only invalidate, as in fence.lua.
  local is_ahead = epoch > tonumber(head[2])
  -- The commands have run, so a full server must record their version too.
  if op == 'stamp' then ignore_memory_limit() end
  for i = 1, count do
    local key, deadline, dump = KEYS[2 + i], DROPPED, ''
    local previous = not is_ahead and version_of(key) or nil
    local rule, version, is_wanted = previous and EXACT or LOOSE, 0, false
    local may_omit = string.sub(ARGV[7], i, i) == '1'
    local base = may_omit and replica_base(key)
    if op == 'stamp' then
      mark(key, previous and next_version)
      -- A refused key takes no version, which would make the new owner's images look late. It gets the lowest
      -- one that a later image can have.
      if not previous and epoch < last_epoch then
        rule, version = REFUSED, last_version + 1
      else
        version, is_wanted, is_stamped = next_version, not is_ahead, true
      end
    -- The owner need not merge a version that it has sent.
    elseif previous and previous ~= base_of(key) then
      version, is_wanted = previous, previous > 0
    end
    if bytes <= limit and is_keyed and is_wanted and limit > 0 then
      images[i] = keyed_image(key, version, base)
    elseif bytes <= limit then
      if is_wanted and limit > 0 then deadline, dump = contents(key, rule, may_omit) end
      images[i] = {rule, version, deadline, dump, previous or 0}
    end
  end
  if is_stamped then raise(next_version) end
  return images
end
