-- Checks a request against the agent's fence and runs it. See docs/internals/redis.md.
-- KEYS: annulus:fence, annulus:copy, then the entries.
-- ARGV: operation, generation, epoch, one slot per entry, then the operation's arguments.
-- The operation may be followed by a space and the node that the request is for, as RING/NODE.
-- Reply: status, the fence's epoch, then the results.
local OK, STALE, UNREADY = 0, 1, 2
local fence, copy, count = KEYS[1], KEYS[2], #KEYS - 2
local op, holder = string.match(ARGV[1], '(%S*) ?(.*)')
local generation, epoch = tonumber(ARGV[2]), tonumber(ARGV[3])

local function failed(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

local function written_field(key)
  return 'w' .. string.sub(redis.sha1hex(key), 1, 12)
end

local head = redis.call('HMGET', fence, 'run', 'generation', 'epoch', 'down', 'converting', 'holder')
-- A fence that came from a file or from another server has another run ID.
if not head[1] or not string.find(redis.call('INFO', 'server'), head[1], 1, true) then
  return {UNREADY, 0}
end
-- Epoch 0 tells the client that the node has no fence here, so that it connects again.
if holder ~= '' and head[6] and head[6] ~= holder then return {UNREADY, 0} end
local fenced = tonumber(head[3])
if generation < tonumber(head[2]) then return {STALE, fenced} end
if generation > tonumber(head[2]) or head[5] == '1' then return {UNREADY, fenced} end

-- Writers skip a replica that is down, and its agent may not know that yet.
local suspect = op == 'get' and epoch > fenced and (head[4] == '1' or ARGV[4 + count] == '1')
for i = 1, count do
  local state = redis.call('HGET', fence, ARGV[3 + i])
  if not state then return {epoch < fenced and STALE or UNREADY, fenced} end
  local floor, shared = string.match(state, '(%d+) (%d)')
  if epoch < tonumber(floor) then return {STALE, fenced} end
  if suspect and shared == '1' then return {UNREADY, fenced} end
end

local reply = {OK, fenced}

if op == 'get' then
  for i = 1, count do reply[2 + i] = redis.call('GET', KEYS[2 + i]) end
  return reply
end

if op == 'probe' then
  local counting = redis.call('EXISTS', copy) == 1
  for i = 1, count do
    reply[2 + i] = redis.call('EXISTS', KEYS[2 + i])
    if counting then redis.pcall('HINCRBY', copy, reply[2 + i] == 1 and 'hits' or 'misses', 1) end
  end
  return reply
end

if op == 'set' or op == 'del' then
  local key, slot, order = KEYS[3], ARGV[4], ARGV[5]
  local last = redis.call('HGET', fence, 'v' .. slot) or '0 0'
  local last_epoch, last_version = string.match(last, '(%d+) (%d+)')
  -- An earlier write may have reached a replica that this client does not know.
  if epoch < tonumber(last_epoch) then return {STALE, tonumber(last_epoch)} end

  local is_owner = order == 'only' or order == 'first'
  local version, store = tonumber(last_version), op == 'set'
  if order == 'first' then
    local now = redis.call('TIME')
    version = math.max(version + 1, now[1] * 1000000 + now[2])
  elseif not is_owner then
    store = store and tonumber(order) > version
    version = math.max(version, math.abs(tonumber(order)))
  end

  -- Redis enforces maxmemory only until a script's first write, so deletions come last.
  local unmarked = redis.call('HEXISTS', copy, slot) == 1
    and failed(redis.pcall('HSET', copy, written_field(key), 1))
  if store then
    local result = ARGV[7] == '0' and redis.pcall('SET', key, ARGV[6])
      or redis.pcall('SET', key, ARGV[6], 'PX', ARGV[7])
    if failed(result) and is_owner then return result end
    store = not failed(result)
  end
  if unmarked then redis.call('HDEL', copy, slot) end
  if not store then redis.call('UNLINK', key) end
  reply[3] = string.format('%.0f', version)
  if order ~= 'only' then redis.call('HSET', fence, 'v' .. slot, ARGV[3] .. ' ' .. reply[3]) end
  -- A negative version only invalidates. If this fence were lost now, its lagging agent would
  -- rebuild one that admits writers who do not know the other replicas.
  if epoch > fenced then reply[3] = '-' .. reply[3] end
  return reply
end
