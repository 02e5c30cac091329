
-- Runs `user_script`, which _library.py defines ahead of core.lua so that it cannot see these locals. The payload is
-- MessagePack of [KEYS, ARGV, ...]. The third element of an admitted or duplicate reply is [1, result] or [0, error].
-- The error is a plain string, because redis-py treats some error replies as connection errors.

local WHOLE_DATABASE = {SELECT = true, SWAPDB = true, FLUSHDB = true, FLUSHALL = true}

-- Wraps a Redis call to catch accidents, such as a cleanup that deletes marks by pattern. This is not a sandbox.
local function guarded(call, marks)
  local prefix, claimed = marks[1][1]:match('^[^{]*{'), {}
  for _, mark in ipairs(marks) do
    claimed[mark[1]:sub(1, -#'mark' - 1)] = true
  end
  local function is_protected(key)
    if key:sub(1, #prefix) ~= prefix then
      return false
    end
    local stem, name = key:match('^([^{]*{[^}]*}:)(.*)$')
    return not claimed[stem or ''] or name == 'mark' or name == 'resets'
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
  local marks, response = judge_all(keys, argv)
  if response then
    response[3] = response[1] == 'duplicate' and cmsgpack.unpack(parse(response[2]).reply:sub(2)) or response[3]
    return response
  end
  -- Save the marks first: the script cannot be rolled back, so it must not start unless the request is recorded.
  local unsaved = save_all(marks, argv, '')
  if unsaved then
    return rejects_writes(unsaved.err) and unsaved or {'not-done', '0', unsaved.err}
  end
  local input = cmsgpack.unpack(argv[4])
  local api = setmetatable({call = guarded(redis.call, marks), pcall = guarded(redis.pcall, marks)}, {__index = redis})
  local finished, result = pcall(user_script, input[1], input[2], api, api)
  local err = (not finished or type(error_of(result)) == 'string') and message_of(result)
  redis.set_repl(redis.REPL_ALL) -- the user's script may have changed the replication mode
  -- Truncate the error so that it fits in the mark. Otherwise a retry would report that the script succeeded.
  local stored = cmsgpack.pack(err and {0, err:sub(1, MAX_REPLY - 4)} or {1, result})
  unsaved = save_all(marks, argv, stored)
  return unsaved and half_done(unsaved) or {'admitted', '', err and {0, err} or {1, result}}
end)
