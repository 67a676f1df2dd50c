-- Deletes the fence KEYS[1] in the database ARGV[1], if it belongs to the node ARGV[2].
redis.call('SELECT', ARGV[1])
if redis.call('HGET', KEYS[1], 'holder') == ARGV[2] then redis.call('UNLINK', KEYS[1]) end
