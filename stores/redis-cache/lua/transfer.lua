
-- Appended to fence.lua, which has checked the request. All entries are in the slot ARGV[4].
local call, try, entries = redis.call, redis.pcall, #KEYS - 2

-- Arguments: the largest entry, and the size at which the reply ends early, in bytes.
-- Results: the measure, then a dump, deadline and value of that measure per entry. The measure is IDLETIME or FREQ,
-- whichever the eviction policy tracks, or empty. The deadline is PEXPIRETIME's, or -3 if the entry is too large.
if op == 'dump' then
  if call('HEXISTS', fence, 'copied') == 1 then return {STALE, fenced} end
  local limit, budget, measure = tonumber(ARGV[5]), tonumber(ARGV[6]), ''
  for _, name in ipairs({'FREQ', 'IDLETIME'}) do
    if not failed(try('OBJECT', name, fence)) then measure = name end
  end
  reply[3] = measure
  for i = 1, entries do
    local key, dump, deadline = KEYS[2 + i], '', -3
    -- DUMP counts as a use, so this comes first.
    local recency = measure ~= '' and try('OBJECT', measure, key)
    -- Serializing a huge entry would block the server.
    local memory = try('MEMORY', 'USAGE', key)
    -- That is an estimate from five members, and can be a thousand times too high.
    if type(memory) == 'number' and memory > 4 * limit then memory = try('MEMORY', 'USAGE', key, 'SAMPLES', 0) end
    if type(memory) ~= 'number' or memory <= 4 * limit then
      deadline = deadline_of(key)
      dump = call('DUMP', key) or ''
      budget = budget - #dump
      if #key + #dump > limit then dump, deadline = '', -3 end
    end
    reply[3 * i + 1], reply[3 * i + 2], reply[3 * i + 3] = dump, deadline, type(recency) == 'number' and recency or 0
    if budget <= 0 then break end
  end
  return reply
end

-- Arguments: the measure, the total size of the dumps, the write mark of each entry, and then a deadline or 0,
-- dump and value of the measure per entry.
-- Result: a letter for each entry, up to where the call ended: Restored, Superseded, Full, Closed or Unreadable.
if op == 'restore' then
  if call('HEXISTS', copy, ARGV[4]) == 0 then return {OK, fenced, string.rep('C', entries)} end
  local measure, bytes = ARGV[5], tonumber(ARGV[6])
  local written = call('HMGET', copy, unpack(ARGV, 7, 6 + entries))

  local info = call('INFO', 'memory')
  local limit = tonumber(string.match(info, '\nmaxmemory:(%d+)') or 0)
  local policy = string.match(info, '\nmaxmemory_policy:(%a+)')
  -- A tenth stays free for clients.
  local ceiling, used = limit * 0.9, tonumber(string.match(info, '\nused_memory:(%d+)') or 0)
  -- This request's dumps are freed when it ends, and replication buffers do not count toward the limit.
  used = used - bytes - tonumber(string.match(info, '\nmem_not_counted_for_evict:(%d+)') or 0)
  -- Redis evicts only between calls, so one call adds little more than this.
  local allowance = limit / 100
  -- Dumps are compressed, at most about a hundredfold. Entries are measured only if that could matter.
  local most = 100 * bytes + 200 * entries
  local has_room = policy == 'allkeys' or used + most <= ceiling
  local measures = limit > 0 and (most > allowance or not has_room)

  local function restore(key, deadline, dump, recency)
    local evictable = policy == 'allkeys' or (policy == 'volatile' and deadline ~= '0')
    local room = evictable and ceiling or ceiling - used
    if measures and #dump > room then return call('EXISTS', key) == 1 and 'S' or 'F' end
    local result
    if measure == '' then
      result = try('RESTORE', key, deadline, dump, 'ABSTTL')
    else
      result = try('RESTORE', key, deadline, dump, 'ABSTTL', measure, recency)
    end
    local problem = result.err
    if problem then
      local function says(text) return string.find(problem, text, 1, true) end
      if says('BUSYKEY') then return 'S' end
      if says('payload version') or says('Bad data format') then return 'U' end
      if not says('OOM') then return result end
      return call('EXISTS', key) == 1 and 'S' or 'F'
    end
    if measures then
      local memory = try('MEMORY', 'USAGE', key, 'SAMPLES', 0)
      if type(memory) ~= 'number' then memory = #dump end
      if memory > room then
        call('UNLINK', key)
        return 'F'
      end
      used, allowance = used + memory, allowance - memory
    end
    return 'R'
  end

  local outcomes = {}
  for i = 1, entries do
    local outcome, at = 'S', 4 + entries + 3 * i
    if not written[i] then
      outcome = restore(KEYS[2 + i], ARGV[at], ARGV[at + 1], ARGV[at + 2])
      if type(outcome) == 'table' then return outcome end
    end
    outcomes[i] = outcome
    if allowance < 0 then break end
  end
  return {OK, fenced, table.concat(outcomes)}
end
