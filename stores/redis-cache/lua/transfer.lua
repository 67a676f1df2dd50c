
-- Appended to fence.lua, which has checked the request.

-- Arguments: the largest entry, and the size at which the reply ends early, in bytes.
-- Results: {TTL, dump} per entry. The TTL is PTTL's, or -3 if the entry is too large.
if op == 'dump' then
  local limit, budget = tonumber(ARGV[4 + count]), tonumber(ARGV[5 + count])
  for i = 1, count do
    local key = KEYS[2 + i]
    -- Serializing a huge entry would block the server.
    local memory = redis.pcall('MEMORY', 'USAGE', key)
    reply[2 + i] = {-3, ''}
    if type(memory) ~= 'number' or memory <= 4 * limit then
      local dump = redis.call('DUMP', key) or ''
      if #key + #dump <= limit then reply[2 + i] = {redis.call('PTTL', key), dump} end
      budget = budget - #dump
      if budget <= 0 then break end
    end
  end
  return reply
end

-- One entry per call, so that Redis enforces maxmemory for each. Arguments: TTL and dump.
if op == 'restore' then
  local key = KEYS[3]
  local function outcome(word) return {OK, fenced, word} end
  if redis.call('HEXISTS', copy, ARGV[4]) == 0 then return outcome('closed') end
  -- The 0.1.0 client marks its deletions with annulus:gone keys.
  if redis.call('HEXISTS', copy, written_field(key)) == 1
    or redis.call('EXISTS', key, 'annulus:gone:' .. key) > 0 then
    return outcome('superseded')
  end

  local info = redis.call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local policy = string.match(info, '\nmaxmemory_policy:(%a+)')
  local evictable = policy == 'allkeys' or (policy == 'volatile' and ARGV[5] ~= '0')
  local used = evictable and 0 or tonumber(string.match(info, '\nused_memory:(%d+)'))
  -- A tenth stays free for clients.
  local function fits(size) return limit == 0 or used + size <= limit * 0.9 end
  if not fits(#ARGV[6]) then return outcome('full') end

  local result = redis.pcall('RESTORE', key, ARGV[5], ARGV[6])
  if failed(result) then
    return string.find(result.err, 'OOM', 1, true) and outcome('full') or result
  end
  -- Dumps are compressed, so the real size is known only now.
  local memory = limit > 0 and redis.pcall('MEMORY', 'USAGE', key)
  if type(memory) == 'number' and not fits(memory) then
    redis.call('UNLINK', key)
    return outcome('full')
  end
  return outcome('restored')
end
