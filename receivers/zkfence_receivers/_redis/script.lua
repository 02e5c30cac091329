
-- Runs `user_script`, which _library.py defines ahead of core.lua so that it cannot see these locals. The payload is
-- MessagePack of [KEYS, ARGV, ...]. The third element of an admitted or duplicate reply is [1, result] or [0, error].
-- The error is a plain string, because redis-py treats some error replies as connection errors.

local WHOLE_DATABASE = {SELECT = true, SWAPDB = true, FLUSHDB = true, FLUSHALL = true}

-- Wraps a Redis call to catch accidents, such as a cleanup that deletes marks by pattern. This is not a sandbox.
local function guarded(call, mark)
  local prefix, own = mark:match('^[^{]*{'), mark:sub(1, -#'mark' - 1)
  local function is_protected(key)
    return key:sub(1, #prefix) == prefix and (key:sub(1, #own) ~= own or key == mark or key == own .. 'resets')
  end
  return function(name, ...)
    local forbidden = WHOLE_DATABASE[tostring(name):upper()] and name
    for _, word in ipairs({...}) do
      forbidden = forbidden or type(word) == 'string' and is_protected(word) and word
    end
    if forbidden then
      error('a fenced script must not use ' .. forbidden, 2)
    end
    return call(name, ...)
  end
end

define('script', {}, function(keys, argv)
  local after, response = judge('change', keys, argv)
  if response then
    response[3] = response[1] == 'duplicate' and cmsgpack.unpack(parse(response[2]).reply:sub(2)) or response[3]
    return response
  end
  -- Save the mark first: the script cannot be rolled back, so it must not start unless the request is recorded.
  local unsaved = save(keys[1], after)
  if unsaved then
    return rejects_writes(unsaved.err) and unsaved or {'not-done', '0', unsaved.err}
  end
  local input = cmsgpack.unpack(argv[4])
  local api = setmetatable({call = guarded(redis.call, keys[1]), pcall = guarded(redis.pcall, keys[1])}, {__index = redis})
  local finished, result = pcall(user_script, input[1], input[2], api, api)
  local err = (not finished or type(error_of(result)) == 'string') and message_of(result)
  redis.set_repl(redis.REPL_ALL) -- the user's script may have changed the replication mode
  -- Truncate the error so that it fits in the mark. Otherwise a retry would report that the script succeeded.
  local stored = cmsgpack.pack(err and {0, err:sub(1, MAX_REPLY - 4)} or {1, result})
  unsaved = save(keys[1], with_reply(after, argv, stored))
  return unsaved and half_done(unsaved) or {'admitted', '', err and {0, err} or {1, result}}
end)
