-- Updates the fence, unless it has changed since the agent read it.
-- KEYS: annulus:fence, annulus:copy, annulus:revision, annulus:takeovers.
-- ARGV: the expected revision, fields of annulus:copy separated by spaces, then edits as (key index, field, value).
-- An empty field deletes the key, and an empty value deletes the field.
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
for i = 3, #ARGV, 3 do
  local key, field, value = KEYS[tonumber(ARGV[i])], ARGV[i + 1], ARGV[i + 2]
  if field == '' then
    redis.call('UNLINK', key)
  elseif value == '' then
    redis.call('HDEL', key, field)
  elseif key == KEYS[4] then
    -- The same call raises the slot's floor, so this is the final record of the former owner's writes.
    redis.call('HSET', key, field, value .. ' ' .. (redis.call('HGET', KEYS[1], 'v' .. field) or '0 0'))
  else
    redis.call('HSET', key, field, value)
  end
end
return values
