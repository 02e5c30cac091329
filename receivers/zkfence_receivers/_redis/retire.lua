
-- Mark retirement. These calls are sent as scripts, and are not part of the library.

-- KEYS: the floors. ARGV: the prefix and the floor. Returns the effective floor.
define('floor', {}, function(keys, argv)
  local floors, failed = load_floors(keys[1])
  if failed then
    return failed
  elseif older(floors[argv[1]] or '', argv[2]) then
    floors[argv[1]] = argv[2]
  end
  redis.call('PERSIST', keys[1]) -- lets the script continue at maxmemory, since retiring frees memory
  redis.call('SET', keys[1], cjson.encode(floors)) -- write even if unchanged, so that WAIT covers an earlier attempt
  return floors[argv[1]]
end)

-- KEYS: the floors, then marks. ARGV: the prefix and, for a dry run, a floor. Returns the number of marks.
define('retire', {}, function(keys, argv)
  local prefix, count = argv[1], 0
  local floor = argv[2] or (load_floors(keys[1]) or {})[prefix]
  if not floor then
    return redis.error_reply('ERR the floor is missing or unreadable in ' .. keys[1])
  end
  for i = 2, #keys do
    local mark = load(keys[i])
    if mark and mark.lock:sub(1, #prefix) == prefix and older(mark.token, floor) then
      -- Skip a resource with both an encoded and an unencoded mark, because a leftover mark would override the floor.
      local unencoded, invalid_name = check_name_encoding(keys[i])
      if not (unencoded or invalid_name) and redis.call('EXISTS', keys[i]:sub(1, -5) .. 'data') == 0 then
        count = count + (argv[2] and 1 or redis.call('DEL', keys[i]))
      end
    end
  end
  return count
end)
