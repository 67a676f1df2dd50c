-- Applies the images that are left after the replays. Follows keyed_receive.lua.

for i = 1, count do
  local key, rule, version, deadline, dump = entry(i)
  version = tonumber(version)
  local code, held, key_epoch = tonumber(deadline), nil, nil
  if rule == EXACT then held, key_epoch = version_against(key, image_epoch(i)) end
  local applies = held and version > held
  outcomes[i] = 'S'
  if op ~= 'store' then
    if op == 'merge' and not held then mark(key) end
  elseif not held and is_outdated then
    outcomes[i] = REFUSED
  elseif held and key_epoch > math.max(image_epoch(i), epoch) then
    -- The helper may have written on a new owner that lacked this write. An `add` or a `touch` has then undone it.
    outcomes[i] = REFUSED
  elseif not held and not is_stored[i] then
    local place
    if record then record, place = order_write(record, key, version) end
    applies = place ~= 'superseded' or code == DROPPED
    local is_late = version <= last_version and not place and not (rule == KEYED and record)
    if is_late and code >= FOREVER then code = DROPPED end
    -- A late deletion may remove a newer value.
    if is_late and code == ABSENT and exists(key) then note_gap(slot) end
  end
  if applies then
    mark(key, held and version, image_epoch(i))
    local problem
    if code < FOREVER then
      problem = code ~= ABSENT and (code == LARGE and 'large' or disorder)
    elseif not has_room and #dump > #(call('DUMP', key) or '') then
      problem, stops_tracking = 'full', is_exhausted
    elseif not restore(key, deadline, dump) then
      problem = 'unreadable'
    elseif held then
      note_dump(key, version, dump)
      if has_room then run_queued(key, version) end
    elseif rule == KEYED and record and keeps_bases and suits_replays(dump) then
      set_keyed_version('r', key, version)
      if has_room then run_queued(key, version, replay_keyed) end
    end
    if code == ABSENT or problem then call('UNLINK', key) end
    if problem then note_gap(slot) end
    if problem then
      outcomes[i] = 'D'
      -- With several replicas, images are dropped outside moves too.
      if is_moving or role() then count_drop(key, problem) end
    end
    newest = math.max(newest or 0, version)
  end
end
-- The versions of dropped keys would take memory without bound.
if stops_tracking and marks then
  call('HSET', copy, 'u' .. slot, role())
  call('HDEL', copy, slot)
end
save_versions()
if op == 'deliver' and tracks then
  delay_turn(turn_of('receive', KEYS[3], offered), memory_of(KEYS[3], ALL), AFTER_DELIVERY)
end
return table.concat(outcomes)
