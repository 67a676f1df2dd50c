
-- Appended to fence.lua, which has checked the request.

-- Arguments: the largest entry, and the size at which the reply ends early, in bytes.
-- Results: {TTL, dump, measure, value} per entry. The TTL is PTTL's, or -3 if the entry is too large.
-- The measure is IDLETIME or FREQ, whichever the eviction policy tracks, or empty.
if op == 'dump' then
  local limit, budget = tonumber(ARGV[4 + count]), tonumber(ARGV[5 + count])
  local measures = {'IDLETIME', 'FREQ'}
  local function recency(key)
    while measures[1] do
      local value = redis.pcall('OBJECT', measures[1], key)
      if not failed(value) then return measures[1], value or 0 end
      table.remove(measures, 1)
    end
    return '', 0
  end
  for i = 1, count do
    local key = KEYS[2 + i]
    -- DUMP counts as a use, so this comes first.
    local measure, value = recency(key)
    -- Serializing a huge entry would block the server.
    local memory = redis.pcall('MEMORY', 'USAGE', key)
    reply[2 + i] = {-3, '', '', 0}
    if type(memory) ~= 'number' or memory <= 4 * limit then
      local dump = redis.call('DUMP', key) or ''
      if #key + #dump <= limit then reply[2 + i] = {redis.call('PTTL', key), dump, measure, value} end
      budget = budget - #dump
      if budget <= 0 then break end
    end
  end
  return reply
end

-- One entry per call, so that Redis enforces maxmemory for each. The second key, in the same slot, is
-- the one with which the 0.1.0 client marks a deletion. Arguments: TTL, dump and RESTORE's options.
if op == 'restore' then
  local key, gone, ttl, dump = KEYS[3], KEYS[4], ARGV[6], ARGV[7]
  local function outcome(word) return {OK, fenced, word} end
  if redis.call('HEXISTS', copy, ARGV[4]) == 0 then return outcome('closed') end
  if redis.call('HEXISTS', copy, written_field(key)) == 1
    or redis.call('EXISTS', key, gone) > 0 then
    return outcome('superseded')
  end

  local info = redis.call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local policy = string.match(info, '\nmaxmemory_policy:(%a+)')
  local evictable = policy == 'allkeys' or (policy == 'volatile' and ttl ~= '0')
  local used = evictable and 0 or tonumber(string.match(info, '\nused_memory:(%d+)'))
  -- A tenth stays free for clients.
  local function fits(size) return limit == 0 or used + size <= limit * 0.9 end
  if not fits(#dump) then return outcome('full') end

  local result = redis.pcall('RESTORE', key, ttl, dump, unpack(ARGV, 8))
  if failed(result) then
    local function says(text) return string.find(result.err, text, 1, true) end
    if says('payload version') or says('Bad data format') then return outcome('unreadable') end
    return says('OOM') and outcome('full') or result
  end
  -- Dumps are compressed, so the real size is known only now.
  local memory = limit > 0 and redis.pcall('MEMORY', 'USAGE', key)
  if type(memory) == 'number' and not fits(memory) then
    redis.call('UNLINK', key)
    return outcome('full')
  end
  return outcome('restored')
end
