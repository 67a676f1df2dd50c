-- What an owner records of its replicated keys, and `refetch`. Follows send.lua.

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
