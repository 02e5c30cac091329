
-- Changes to a stream cannot be reversed. To avoid copying a large one, a pipeline validates its commands on that
-- stream in advance and postpones them until nothing else can fail.

local function natural(text)
  assert(#text <= 15 and (text == '0' or text:find('^[1-9]%d*$')))
  return tonumber(text)
end

local function stream_id(text)
  local time, sequence = text:match('^(.*)%-(.*)$')
  return natural(time or text), natural(sequence or '0')
end

-- Returns the position of the first argument after the options of XADD or XTRIM.
local function skip_options(c)
  local at, threshold = 3, c[3] == 'MAXLEN' and natural or c[3] == 'MINID' and stream_id
  if threshold then
    at = (c[4] == '~' or c[4] == '=') and 5 or 4
    threshold(c[at])
    at = at + (c[4] == '~' and c[6] == 'LIMIT' and natural(c[7]) and 3 or 1)
  end
  return c[1] == 'XADD' and c[at] == 'NOMKSTREAM' and at + 1 or at
end

-- Raises unless the command is certain to succeed. `last` tracks an upper bound on the stream's last ID.
local function validate(c, last)
  local name = c[1]
  if name == 'XADD' then
    local info = last.time and {} or query('XINFO', 'STREAM', c[2])
    for i = 1, #info, 2 do
      if info[i] == 'last-generated-id' then
        last.time, last.sequence = stream_id(info[i + 1])
      end
    end
    local at, time, sequence = skip_options(c), math.huge, math.huge
    assert(#c > at and (#c - at) % 2 == 0)
    if c[at]:find('%-%*$') then
      time = natural(c[at]:sub(1, -3))
    elseif c[at] ~= '*' then
      time, sequence = stream_id(c[at])
    end
    assert(time > last.time or time == last.time and (sequence == math.huge or sequence > last.sequence))
    last.time, last.sequence = time, sequence
  elseif name == 'XDEL' or name == 'XACK' then
    local first = name == 'XDEL' and 3 or 4
    for i = first, math.max(first, #c) do
      stream_id(c[i])
    end
  elseif name == 'XLEN' or name == 'XRANGE' or name == 'XREVRANGE' or name == 'XPENDING' then
    query(unpack(c))
  elseif name == 'XTRIM' then
    assert(#c > 3 and skip_options(c) == #c + 1)
  else
    assert(INVERSES[name] == expires and #c == 3 and natural(c[3]))
    expires(c[2], c)
  end
end

-- Returns the set of streams whose commands can be postponed. `uses` is described in change.lua.
local function postponable(log, commands, uses)
  local streams = {}
  for number, use in ipairs(uses) do
    local key = commands[number][1]:find('^X') and use.written[1]
    if key and streams[key] == nil then
      streams[key] = is_large(log, key) and redis.pcall('TYPE', key).ok == 'stream' and {}
    end
  end
  for number, use in ipairs(uses) do
    for _, key in ipairs(use.keys) do
      local command = commands[number]
      streams[key] = streams[key] and key == command[2] and pcall(validate, command, streams[key]) and streams[key]
    end
  end
  return streams
end
