-- The basic calls: claim, adopt, read, write, delete and reset. The 'allow-oom' flag permits a call at maxmemory.

-- Converts a WRONGTYPE error to a 'wrong-type' response. Other errors are returned unchanged.
local function wrong_type(failed, key)
  if failed.err:find('WRONGTYPE', 1, true) then
    return {'wrong-type', redis.call('TYPE', key).ok}
  end
  return failed
end

local function claim(action)
  return function(keys, argv)
    local after, response = judge(action, keys, argv)
    if response then
      return response
    end
    if action == 'adopt' then
      local size = redis.pcall('STRLEN', keys[2])
      if error_of(size) then
        return wrong_type(size, keys[2])
      end
    end
    -- Claims must succeed at maxmemory. Functions use the 'allow-oom' flag, but a script may exceed the limit only
    -- after its first write. PERSIST on a key without a TTL counts as a write and is allowed at maxmemory.
    redis.call('PERSIST', keys[1])
    return save(keys[1], after) or 'admitted'
  end
end

define('claim', {'allow-oom'}, claim('claim'))
define('adopt', {'allow-oom'}, claim('adopt'))

-- Deliberately not flagged 'no-writes', so that replicas, which may be stale, reject the call. Scripts have no flags
-- and use a no-op write for the same effect.
define('read', {'allow-oom'}, function(keys, argv)
  if IS_SCRIPT then
    redis.call('PERSIST', keys[1])
  end
  local _, response = judge('read', keys, argv)
  if response then
    return response
  end
  local data = redis.pcall('GET', keys[2])
  return error_of(data) and wrong_type(data, keys[2]) or {'admitted', data}
end)

define('write', {}, function(keys, argv)
  local after, response = judge('write', keys, argv)
  if response then
    return response
  end
  local payload = argv[4]
  if not payload then
    return {'invalid-request', 'a write requires a payload'}
  end
  local size = redis.pcall('STRLEN', keys[2])
  if error_of(size) then
    return wrong_type(size, keys[2])
  end
  local written = redis.pcall('MSET', keys[1], after, keys[2], payload)
  return error_of(written) and written or 'admitted'
end)

define('delete', {'allow-oom'}, function(keys, argv)
  local after, response = judge('delete', keys, argv)
  if response then
    return response
  end
  local size = redis.pcall('STRLEN', keys[2])
  if error_of(size) then
    return wrong_type(size, keys[2])
  end
  -- Delete the data first, so that the mark never records a failed deletion.
  local deleted = redis.pcall('DEL', keys[2])
  if error_of(deleted) then
    return deleted
  end
  local existed = tostring(deleted)
  local failed = save(keys[1], with_reply(after, argv, existed))
  if failed then
    return deleted == 1 and half_done(failed) or failed
  end
  return {'admitted', existed}
end)

-- FCALL zkfence_1_reset 3 <…:mark> <…:data> <…:resets> <mark before> <mark after> <record>
-- The only call that can lower a mark, for offline use. Both marks are in format 2, and the record is appended to a
-- list. Returns 'reset', or [changed, mark] without changing anything if the current mark differs.
define('reset', {}, function(keys, argv)
  local mark, corrupt = load(keys[1])
  if corrupt then
    return {'mark-corrupt', corrupt}
  elseif not mark or mark.text ~= argv[1] then
    return {'changed', mark and mark.text}
  end
  -- Append the record first, so that no reset goes unlogged.
  local recorded = redis.pcall('RPUSH', keys[3], argv[3])
  if error_of(recorded) then
    return recorded
  end
  local failed = save(keys[1], argv[2])
  return failed and half_done(failed) or 'reset'
end)
