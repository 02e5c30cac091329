
-- A pipeline: several commands under one check, applied completely or not at all. The Python client appends a plan to
-- the documented payload, [limit, commands], to reduce undo logging. Keys and commands are numbered from 1.
--
--   expectations   [[key, type, command], ...]: the command would fail unless the key is absent or has this type
--   undo_keys      [key, ...]: the keys that are written before the last fallible command
--   last_fallible  the last command that can fail even if the expectations are met
--   uses           [[[key, ...], [written key, ...]], ...] of each command up to that one; since revision 7

local EXACT = 9007199254740992
local COUNTERS = {INCR = true, INCRBY = true, DECR = true, DECRBY = true}

-- Returns the command that reads back the integer result of `command`, if there is one.
local function read_back_of(command)
  return COUNTERS[command[1]] and {'GET', command[2]} or command[1] == 'HINCRBY' and {'HGET', command[2], command[3]}
end

local function validate_payload(change, payload, marks)
  if type(change) ~= 'table' or type(change[1]) ~= 'number' or type(change[2]) ~= 'table' then
    return 'the payload must be MessagePack of [limit, [[name, argument, ...], ...]]'
  end
  for number = 1, #change[2] do
    local command = change[2][number]
    if type(command) ~= 'table' or type(command[1]) ~= 'string' then
      return 'each command must be [name, argument, ...]'
    end
  end
  for _, mark in ipairs(marks) do
    if payload:find(mark[1], 1, true) then -- fast check; the match may be only a substring of an argument
      for _, command in ipairs(change[2]) do
        for _, argument in ipairs(command) do
          if argument == mark[1] then
            return "commands must not access the mark's key"
          end
        end
      end
    end
  end
end

local function read_change(payload, marks)
  local read, change = pcall(cmsgpack.unpack, payload or '')
  local problem = validate_payload(read and change, payload, marks)
  if problem then
    return nil, {'invalid-request', problem}
  end
  return {
    limit = change[1], commands = change[2], expectations = change[3] or {}, undo_keys = change[4], last_fallible = change[5] or 0,
    uses = change[6],
  }
end

-- Checks key types and permissions. Returns the number of a command that would fail, and the reason.
local function precheck(change, keys)
  for _, expectation in ipairs(change.expectations) do
    local key, wanted, number = unpack(expectation)
    local kind = redis.call('TYPE', keys[key]).ok
    if kind ~= wanted and kind ~= 'none' then
      return number, 'WRONGTYPE ' .. keys[key] .. ' holds a ' .. kind .. ', not a ' .. wanted
    end
  end
  if redis.acl_check_cmd then -- raises for unknown commands and, since Redis 8.6.2, for a wrong number of arguments
    for number, command in ipairs(change.commands) do
      local valid, permitted = pcall(redis.acl_check_cmd, unpack(command))
      local previous = change.commands[number - 1]
      local is_checked = previous and previous[1] == command[1] and previous[2] == command[2] -- same name and key
      local read_back = not is_checked and read_back_of(command)
      if not valid and message_of(permitted):find('Wrong number of args') then
        return number, 'ERR wrong number of arguments for this command'
      elseif not valid then
        return number, 'ERR the server does not support this command'
      elseif not permitted then
        return number, 'NOPERM the user has no permission for this command or its keys'
      elseif read_back and not redis.acl_check_cmd(unpack(read_back)) then
        return number, 'NOPERM returning large integers exactly needs permission to run ' .. read_back[1]
      end
    end
  end
end

local function distinct_values(items, map)
  local found, seen = {}, {}
  for _, item in ipairs(items) do
    local value = map[item]
    if value and not seen[value] then
      found[#found + 1], seen[value] = value, true
    end
  end
  return found
end

-- Returns the keys and written keys of each command that may have to be undone. Without a plan, every argument that
-- names a key is treated as written. A compatible server that lacks acl_check_cmd ignores the plan: it cannot check
-- permissions in advance, so any command can fail.
local function uses_of(change, keys)
  local planned, logged, uses = change.undo_keys and redis.acl_check_cmd, {}, {}
  for _, key in ipairs(planned and distinct_values(change.undo_keys, keys) or keys) do
    logged[key] = key
  end
  local given = planned and change.uses
  for number = 1, next(logged) and (given and #given or #change.commands) or 0 do
    local used = given and distinct_values(given[number][1], keys) or distinct_values(change.commands[number], logged)
    uses[number] = {keys = used, written = given and distinct_values(given[number][2], keys) or used}
  end
  return uses
end

-- Converts status replies to strings. An integer that Lua has rounded is read back as a string.
local function exact(command, reply)
  if type(reply) == 'table' then
    for i = 1, #reply do
      reply[i] = exact(nil, reply[i])
    end
    return reply.ok or reply
  elseif type(reply) == 'number' and (reply >= EXACT or reply <= -EXACT) then
    local read_back = command and read_back_of(command)
    if read_back then
      return redis.call(unpack(read_back))
    end
    error('ERR its reply is an integer above 2^53, which Lua would round', 0)
  end
  return reply
end

-- Runs the commands and fills `replies`. If it raises, `log.current` is the number of the failed command.
local function run(commands, uses, log, replies)
  local function execute(number, written)
    log.current = number
    for _, key in ipairs(written) do
      record(log, key, commands[number], number)
    end
    local reply = redis.pcall(unpack(commands[number]))
    if error_of(reply) then
      error(reply.err, 0)
    end
    replies[number] = reply -- the command took effect, even if the next line raises
    replies[number] = exact(commands[number], reply)
  end
  for _, use in ipairs(uses) do
    for _, key in ipairs(use.written) do
      log.writes[key] = (log.writes[key] or 0) + 1
    end
  end
  local postponed = postponable(log, commands, uses)
  for number, use in ipairs(uses) do
    if not postponed[use.keys[1]] then
      execute(number, use.written)
    end
  end
  for number = 1, #commands do
    if replies[number] == nil then
      execute(number, {})
      log.incomplete = #uses > 0
    end
  end
end

define('change', {}, function(keys, argv)
  local marks, response = judge_all(keys, argv)
  if response then
    return response
  end
  local change, refused = read_change(argv[4], marks)
  if refused then
    return refused
  end
  local blocked, reason = precheck(change, keys)
  if blocked then
    return {'not-done', tostring(blocked), reason}
  end
  local log = {limit = change.limit, size = 0, copied = {}, writes = {}, current = 0, placeholder = marks[1][2]}
  local replies = {}
  local finished, caught = pcall(run, change.commands, uses_of(change, keys), log, replies)
  if not finished then
    local err = message_of(caught)
    if rejects_writes(err) then
      return redis.error_reply(err)
    elseif next(replies) and (not pcall(roll_back, log, replies) or log.incomplete) then
      return redis.error_reply('HALFDONE the pipeline could not be rolled back after this error: ' .. err)
    end
    return {'not-done', tostring(log.current), err}
  end
  local packed = cmsgpack.pack(replies)
  local unsaved = save_all(marks, argv, packed)
  if unsaved then
    return half_done(unsaved)
  end
  return {'admitted', packed}
end)
