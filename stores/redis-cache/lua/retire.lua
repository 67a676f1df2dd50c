-- Deletes the fence KEYS[1] if it belongs to the node ARGV[1], and tells gateways through KEYS[2].
-- ARGV[2] is the database, if that is not the current one.
if ARGV[2] then redis.call('SELECT', ARGV[2]) end
if redis.call('HGET', KEYS[1], 'holder') == ARGV[1] then
  redis.call('UNLINK', KEYS[1])
  redis.call('HSET', KEYS[2], '', '')
  redis.call('UNLINK', KEYS[2])
end
