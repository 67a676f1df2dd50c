-- The images that follow a write, or precede one on a new owner. Follows keyed_send.lua.

-- `peek` reads the former owner's images. `stamp` follows commands on the owner, and gives them a version.
-- Arguments: the largest dump in bytes, or 0 for none; a digit per entry, 1 if its dump may be omitted.
-- Result: an image of each entry and its previous version, up to where the dumps reach that size together.
if op == 'peek' or op == 'stamp' then
  local limit, bytes, images, is_stamped = tonumber(ARGV[6]), 0, {}, false

  -- Returns a deadline, a dump, whether a KEYED image's dump is omitted, and whether no replica can store the key.
  local function contents(key, rule, may_omit)
    local size = memory_of(key, FEW)
    if may_omit and rule == EXACT then
      local _, dumped = base_of(key)
      if dumped and exists(key) then return OMITTED, digits(math.max(size, dumped)) end
    end
    local is_replicated, estimate = ARGV[4] == '0', size
    local known = is_replicated and known_bytes(key, size) or 0
    if may_omit and rule == KEYED and exists(key) then return known > MIB and LARGE or OMITTED, digits(size), true end
    if known > limit then return LARGE, digits(size), false, known == UNMOVABLE end
    -- Serializing a huge entry would block the server. A dump is compressed, so it may still fit.
    local most = rule == EXACT and limit or math.min(16 * limit, 256 * MIB)
    -- Under the rule per slot, the receiver deletes a LARGE key. So the key is measured, unless it has too many
    -- members for any dump to fit. A list's members are compressed together, so any number may fit.
    if size > most and rule ~= EXACT and (length_of(key) <= limit / 4 or call('TYPE', key).ok == 'list') then
      size = memory_of(key, ALL)
    end
    if size > most then
      if is_replicated then note_bytes(key, estimate, size / 16) end
      return LARGE, digits(size)
    end
    local deadline, dump = read(key)
    bytes = bytes + #dump
    if op == 'stamp' and rule == EXACT then note_dump(key, 0, dump) end
    if is_replicated then note_bytes(key, estimate, #dump) end
    if #dump > limit then return LARGE, digits(#dump) end
    return deadline, dump
  end

  -- The image of a replicated key. `base` is the version that a replay of the write would start from.
  local function keyed_image(key, version, base)
    local deadline, dump, is_omitted, is_unmovable = contents(key, KEYED, base)
    if is_unmovable then return {LOOSE, version, deadline, dump, 0} end
    local suits = is_omitted or (deadline >= FOREVER and suits_replays(dump))
    if suits or deadline == LARGE then own(key, version, suits) end
    -- Tells the agent that a write from before the end of the bulk copy may take long.
    if deadline == LARGE and call('HEXISTS', fence, 'copied') == 0 then call('HSET', copy, 'slow', 1) end
    return {KEYED, version, deadline, dump, is_omitted and base or 0}
  end

  local next_version, is_keyed = take_version()
  -- A writer that is ahead of this fence may only invalidate, as in fence.lua.
  local is_ahead = epoch > tonumber(head[2])
  -- The commands have run, so a full server must record their version too.
  if op == 'stamp' then ignore_memory_limit() end
  for i = 1, count do
    local key, deadline, dump = KEYS[2 + i], DROPPED, ''
    local previous, key_epoch
    if not is_ahead then previous, key_epoch = version_of(key) end
    local rule, version, is_wanted = previous and EXACT or LOOSE, 0, false
    local may_omit = string.sub(ARGV[7], i, i) == '1'
    local base = may_omit and replica_base(key)
    if op == 'stamp' then
      local is_lost = previous and has_left(key_epoch)
      -- The key keeps its version, so that the new owner's next write replaces it, though not by a replay.
      if is_lost then clear_base(key) else mark(key, previous and next_version, key_epoch) end
      -- A refused key takes no version, which would make the new owner's images look late. It gets the lowest
      -- one that a later image can have.
      if is_lost or (not previous and epoch < last_epoch) then
        rule, version = REFUSED, last_version + 1
      else
        version, is_wanted, is_stamped = next_version, not is_ahead, true
      end
    -- The owner need not merge a version that it has sent.
    elseif previous and previous ~= base_of(key) then
      version, is_wanted = previous, previous > 0
    end
    if bytes <= limit and is_keyed and is_wanted and limit > 0 then
      images[i] = keyed_image(key, version, base)
    elseif bytes <= limit then
      if is_wanted and limit > 0 then deadline, dump = contents(key, rule, may_omit) end
      images[i] = {rule == EXACT and exact_rule(key_epoch) or rule, version, deadline, dump, previous or 0}
    end
  end
  if is_stamped then raise(next_version) end
  return images
end
