-- Precedes a client's script, and hides `redis` and Valkey's `server` behind a table that checks its commands.
-- The gateway joins these lines into one, so that the script keeps its line numbers. A comment must therefore
-- have a line of its own. `<digest>` stands for the script's SHA-1.
local redis, server = redis, nil
do
  -- `refusal` is the last error that strict.lua has returned.
  local try, refusal = redis.pcall, nil
  -- cursor.lua, strict.lua or both. Each replaces `try` with a function that calls the former one.
  <layers>

  local function checked(returns_errors)
    return function(...)
      local reply = try(...)
      if type(reply) ~= 'table' or not reply.err then return reply end
      -- Scripts often ignore what `redis.pcall` returns, and would then report a refused write as done.
      if returns_errors and reply ~= refusal then return reply end
      -- Level 3 is the caller. Lua has no line for it after a tail call.
      local line = select(2, pcall(error, '', 3)):match(':%d+') or ''
      -- The server sets `source` and `line` on an uncaught error, which would point to this wrapper.
      error(setmetatable(reply, {__newindex = function(_, field)
        if field == 'line' then
          reply.err = reply.err .. ' script: <digest>, on @user_script' .. line .. '.'
        end
      end}))
    end
  end

  redis = setmetatable({call = checked(false), pcall = checked(true)}, {__index = redis})
  server = rawget(_G, 'server') and redis
end
