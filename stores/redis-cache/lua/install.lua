-- Updates the fence, unless it has changed since the agent read it.
-- KEYS: annulus:fence, annulus:copy, annulus:revision, annulus:takeovers.
-- ARGV: the expected revision, fields of annulus:copy separated by spaces, then edits. An edit is a command, a key's
-- index, the number of its further arguments, and those.
-- Result: the values of those fields before the edits.
if (redis.call('HGET', KEYS[1], 'revision') or '') ~= ARGV[1] then
  return redis.error_reply('TRYAGAIN the fence changed during the update')
end
local values = {}
for field in string.gmatch(ARGV[2], '%S+') do values[#values + 1] = redis.call('HGET', KEYS[2], field) end
-- After a deletion, Redis lets a script write even if memory is full.
redis.call('HDEL', KEYS[1], 'revision')
-- Aborts the transactions of gateways that have checked the former fence.
redis.call('HSET', KEYS[3], '', '')
redis.call('UNLINK', KEYS[3])
local at = 3
while at <= #ARGV do
  local command, key, first = ARGV[at], KEYS[tonumber(ARGV[at + 1])], at + 3
  at = first + tonumber(ARGV[at + 2])
  if command == 'HSET' and key == KEYS[4] then
    -- The same call raises the slots' floors, so these are the final records of the former owners' writes.
    local names = {}
    for i = first, at - 1, 2 do names[#names + 1] = 'v' .. ARGV[i] end
    for n, record in ipairs(redis.call('HMGET', KEYS[1], unpack(names))) do
      local i = first + 2 * n - 1
      ARGV[i] = ARGV[i] .. ' ' .. (record or '0 0')
    end
  end
  redis.call(command, key, unpack(ARGV, first, at - 1))
end
return values
