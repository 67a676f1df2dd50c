-- The layer of wrapper.lua that refuses undeclared keys, unless the gateway has `--strict-scripts=false`.
do
  local run, declared = try, {}
  -- A copy, because the script can change KEYS.
  for _, key in ipairs(KEYS) do declared[key] = true end

  -- Whether a command reaches keys that COMMAND GETKEYS does not list.
  local function hides_keys(name, ...)
    if name == 'sort' or name == 'sort_ro' or name == 'copy' then
      local args = {...}
      for at = name == 'copy' and 4 or 3, #args - 1 do
        local option = tostring(args[at]):lower()
        local has_pattern = tostring(args[at + 1]):find('*', 1, true)
        if name == 'copy' and option == 'db' or (option == 'by' or option == 'get') and has_pattern then
          return true
        end
      end
    end
    return name == 'move' or name == 'migrate'
  end

  -- Whether an argument is nil or a table, for example. The server then runs nothing, and has the better error.
  local function is_malformed(...)
    local args = {...}
    for at = 1, select('#', ...) do
      if type(args[at]) ~= 'string' and type(args[at]) ~= 'number' then return true end
    end
    return false
  end

  function try(...)
    local name = tostring((...)):lower()
    if name == 'time' or name == 'ping' or name == 'echo' or name == 'info' or name == 'publish' then
      return run(...)
    end
    local keys, reason = run('command', 'getkeys', ...), nil
    if #keys == 0 then
      if is_malformed(...) then return run(...) end
      reason = 'it names no key, or the server does not know the command or its arguments'
    elseif hides_keys(name, ...) then
      reason = 'it uses keys that it does not name'
    end
    for _, key in ipairs(keys) do
      if not declared[key] then
        reason = "key '" .. key:sub(1, 128) .. "' is not declared; pass it in KEYS"
        break
      end
    end
    if not reason then return run(...) end
    -- A line break would split the reply in two.
    local text = "ERR --strict-scripts refuses '" .. name:sub(1, 64) .. "': " .. reason
    text = text .. '; a gateway with --strict-scripts=false would run it on this server alone'
    refusal = {err = (text:gsub('[^ -~]', '?'))}
    return refusal
  end
end
