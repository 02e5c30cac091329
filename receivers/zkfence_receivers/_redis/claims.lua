-- Judging and recording a pipeline or script that runs under the claims of one or more resources.
--
-- Each additional resource appends its mark and data keys to KEYS, and its sender and number to ARGV, after the
-- payload. These are accepted only if this code runs as a script (EVALSHA), not as a function (FCALL). A function is
-- selected by its name, so the server may have it from an older library, which would ignore the additional arguments
-- and check only the first mark. A script is selected by the hash of its source.

-- Returns a {key, new mark} pair for each resource, or nil and a response. The rejection of the n-th additional
-- resource is reported as {'also', n, rejection}.
local function judge_all(keys, argv)
  local others = IS_SCRIPT and math.max(#argv - 4, 0) / 2 or 0
  local marks, rejection = {}, nil
  for n = 0, others do
    local at = #keys - 2 * (others - n)
    local its_keys = n == 0 and keys or {keys[at - 1], keys[at]}
    local after, response = judge('change', its_keys, n == 0 and argv or {argv[1], argv[3 + 2 * n], argv[4 + 2 * n]})
    if not response then
      marks[#marks + 1] = {its_keys[1], after}
    elseif response[1] == 'duplicate' then
      -- All marks are saved together, so one duplicate proves that the whole change was applied. That outweighs a
      -- rejection by another mark, which a newer holder may have replaced since.
      return nil, response
    else
      rejection = rejection or (n == 0 or error_of(response)) and response or {'also', n, response}
    end
  end
  return not rejection and marks or nil, rejection
end

-- Stores the marks with the reply, and returns the error on failure. One command stores them all, because a retry would
-- be taken for a duplicate if only some were stored.
local function save_all(marks, argv, reply)
  local words = {}
  for n, mark in ipairs(marks) do
    words[2 * n - 1], words[2 * n] = mark[1], with_reply(mark[2], argv, reply)
  end
  local saved = redis.pcall(#marks == 1 and 'SET' or 'MSET', unpack(words))
  return error_of(saved) and saved
end

