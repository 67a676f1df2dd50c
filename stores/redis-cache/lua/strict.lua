-- The layer of wrapper.lua that refuses undeclared keys, unless the gateway has `--strict-scripts=false`.
do
  local run, declared = try, {}
  -- A copy, because the script can change KEYS.
  for _, key in ipairs(KEYS) do declared[key] = true end

  -- The part of a key that decides its slot. `has_tags` is from the gateway.
  local function tag_of(key)
    local tag = has_tags and key:match('^[^{]*{([^}]+)}')
    return tag or key
  end
  local tags = {}
  for _, key in ipairs(KEYS) do tags[tag_of(key)] = true end

  -- The gateway copies only declared keys to the slot's other servers, so a derived key may only be read.
  local function only_reads(key, ...)
    local described = run('command', 'getkeysandflags', ...)
    for _, found in ipairs(described) do
      -- After `redis.setresp(3)`, the flags are a set in another form, and the key is refused.
      local access = found[2][1]
      if found[1] == key and (type(access) == 'table' and access.ok or access) ~= 'RO' then return false end
    end
    return #described > 0
  end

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
      local is_derived = tags[tag_of(key)] and key:sub(1, 8) ~= 'annulus:'
      if not declared[key] and not (is_derived and only_reads(key, ...)) then
        reason = "key '" .. key:sub(1, 128) .. "' is not declared; pass it in KEYS"
        if is_derived then reason = reason .. ', or a replica or a move would lose this write' end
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
