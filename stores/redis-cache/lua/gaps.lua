-- Saves the gaps ARGV[2] in the fence KEYS[1], if it belongs to the node ARGV[1].
-- ARGV[3] is the start of the field `dropped`. The gaps include those slots, so they leave that field.
-- ARGV[4] is the field `lacking`.
local fence, taken = KEYS[1], ARGV[3]
local holder, dropped = unpack(redis.call('HMGET', fence, 'holder', 'dropped'))
if holder ~= ARGV[1] then return end
-- After a deletion, Redis lets a script write even if memory is full.
redis.call('HDEL', fence, 'dropped')
redis.call('HSET', fence, 'gaps', ARGV[2], 'lacking', ARGV[4])
if dropped and string.sub(dropped, 1, #taken) == taken then dropped = string.sub(dropped, #taken + 1) end
if dropped and dropped ~= '' then redis.call('HSET', fence, 'dropped', dropped) end
