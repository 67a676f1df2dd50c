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
  return reply
end

-- `begin` precedes commands that may be replayed. Result: each entry's version and length, or nothing.
if op == 'begin' then
  local states = {}
  for i = 1, count do
    local key = KEYS[2 + i]
    local version = version_of(key)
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

-- `peek` reads the former owner's images. `stamp` follows commands on the owner, and gives them a version.
-- Arguments: the largest dump in bytes, or 0 for none; a digit per entry, 1 if its dump may be omitted.
-- Result: an image of each entry and its previous version, up to where the dumps reach that size together.
if op == 'peek' or op == 'stamp' then
  local limit, bytes, images, is_stamped = tonumber(ARGV[6]), 0, {}, false

  local function contents(key, rule, may_omit)
    local size = memory_of(key, FEW)
    if may_omit and rule == EXACT then
      local _, dumped = base_of(key)
      if dumped and exists(key) then return OMITTED, digits(math.max(size, dumped)) end
    end
    -- Serializing a huge entry would block the server. A dump is compressed, so it may still fit.
    local most = rule == EXACT and limit or 16 * limit
    -- Under the rule per slot, the receiver deletes a LARGE key. So the key is measured, unless it has too many
    -- members for any dump to fit. A list's members are compressed together, so any number may fit.
    if size > most and rule ~= EXACT and (length_of(key) <= limit / 4 or call('TYPE', key).ok == 'list') then
      size = memory_of(key, ALL)
    end
    if size > most then return LARGE, digits(size) end
    local deadline, dump = read(key)
    bytes = bytes + #dump
    if op == 'stamp' and rule == EXACT then note_dump(key, 0, dump) end
    if #dump > limit then return LARGE, digits(#dump) end
    return deadline, dump
  end

  local next_version = math.max(last_version + 1, microseconds())
  -- The version is odd while this server has an unrecorded loss. See order_write in receive.lua.
  if call('HEXISTS', fence, 'refills') == 1 then
    next_version = next_version + (next_version + call('HEXISTS', fence, 'lost')) % 2
  end
  -- A writer that is ahead of this fence may only invalidate, as in fence.lua.
  local is_ahead = epoch > tonumber(head[2])
  -- The commands have run, so a full server must record their version too.
  if op == 'stamp' then ignore_memory_limit() end
  for i = 1, count do
    local key, deadline, dump = KEYS[2 + i], DROPPED, ''
    local previous = not is_ahead and version_of(key) or nil
    local rule, version, is_wanted = previous and EXACT or LOOSE, 0, false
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
    if bytes <= limit then
      if is_wanted and limit > 0 then deadline, dump = contents(key, rule, string.sub(ARGV[7], i, i) == '1') end
      images[i] = {rule, version, deadline, dump, previous or 0}
    end
  end
  if is_stamped then raise(next_version) end
  return images
end
