-- Tries the commands of a transfer on the scratch key KEYS[1].
-- Returns the first one that fails and its error, or nil.
local failure
local function try(command, ...)
  if failure then return end
  local reply = redis.pcall(command, ...)
  if type(reply) == 'table' and reply.err then failure = {command, reply.err} end
  return reply
end

try('UNLINK', KEYS[1])
try('HSET', KEYS[1], 'field', 'value')
try('HEXISTS', KEYS[1], 'field')
try('HMGET', KEYS[1], 'field')
try('EXISTS', KEYS[1])
try('PTTL', KEYS[1])
try('RESTORE', KEYS[1], 0, try('DUMP', KEYS[1]), 'REPLACE')
redis.pcall('UNLINK', KEYS[1])
return failure
