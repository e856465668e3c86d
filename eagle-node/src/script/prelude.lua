-- The world that scripts and functions find. Each interpreter runs this once, and gets the functions
-- that it returns.
--
-- A call of a command suspends the whole interpreter, with its stack. So it works within anything:
-- `pcall`, metamethods, `table.sort`.

local natives = ...

-- `stack/builtins.rs` has replaced the functions that catch errors or bypass metatables.
local raw_xpcall, raw_error = natives.xpcall, error
local type, tostring = type, tostring
local setfenv, byte, find, match, concat = setfenv, string.byte, string.find, string.match, table.concat
local locate, memory = natives.locate, natives.memory

math.random, math.randomseed = natives.random, natives.randomseed

local READONLY = 'Attempt to modify a readonly table'

local function refuse_write()
  raw_error(READONLY, 2)
end

-- Tables that all scripts share: no script may change what others find. A script gets an empty table
-- in place of each, through which it reads. This leads from that to the true one.
local shared = natives.shared

local function readonly(t)
  local meta = { __index = t, __newindex = refuse_write, __metatable = false }
  local proxy = setmetatable({}, meta)
  shared[proxy] = t
  return proxy, meta
end

local redis = {
  sha1hex = natives.sha1hex, log = natives.log, set_repl = natives.set_repl,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = natives.version, REDIS_VERSION_NUM = natives.version_number,
}

function redis.setresp(...)
  if select('#', ...) ~= 1 then raw_error({ err = 'ERR redis.setresp() requires one argument.' }, 0) end
  local version = tonumber((...))
  if version ~= 2 and version ~= 3 then raw_error({ err = 'ERR RESP version must be 2 or 3.' }, 0) end
  natives.select_resp3(version == 3)
end

local function is_one_string(...)
  return select('#', ...) == 1 and type((...)) == 'string'
end

function redis.error_reply(...)
  if not is_one_string(...) then return { err = 'ERR wrong number or type of arguments' } end
  local text = match(..., '^%-?(.*)')
  local code, message = match(find(text, ' ', 1, true) and text or 'ERR ' .. text, '^(.- )[\r\n]*(.*)')
  return { err = code .. (match(message, '^.*[^\r\n]') or '') }
end

function redis.status_reply(...)
  if not is_one_string(...) then return { err = 'ERR wrong number or type of arguments' } end
  return { ok = ... }
end

-- Whether the user may call a command. The core answers, as it does calls.
function redis.acl_check_cmd(...)
  if select('#', ...) == 0 then
    raw_error({ err = 'ERR Please specify at least one argument for this redis lib call' }, 0)
  end
  return redis.call(natives.check, ...) == 1
end

-- Effects are always replicated one by one, and there is no debugger.
function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

-- A text that begins like a compiled one is read as a text all the same.
local function loadstring_own(globals, text, name)
  if type(text) == 'string' and byte(text) == 27 then text, name = ' ' .. text, name or text end
  local f, wrong = loadstring(text, name)
  if not f then return nil, wrong end
  return setfenv(f, globals)
end

-- The reader runs to its end before the parser starts: a collection within the reader could free the
-- name of the chunk (CVE-2025-49844).
local function load_own(globals, read, name)
  if type(read) ~= 'function' then
    local f = load(read, name)
    return f
  end
  local parts = {}
  while true do
    local ok, part = pcall(read)
    if not ok then return nil, part end
    if part == nil or part == '' then break end
    if type(part) ~= 'string' and type(part) ~= 'number' then
      return nil, 'reader function must return a string'
    end
    parts[#parts + 1] = part
  end
  return loadstring_own(globals, concat(parts), name or '=(load)')
end

local base = {
  assert = assert, error = error, getmetatable = getmetatable, setmetatable = setmetatable, ipairs = ipairs,
  next = next, pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset,
  select = select, tonumber = tonumber, tostring = tostring, type = type, unpack = unpack, _VERSION = _VERSION,
  collectgarbage = function(what) return what == 'count' and memory() or 0 end,
  gcinfo = function() return math.floor(memory()) end,
  pcall = pcall, xpcall = xpcall,
  string = readonly(string), table = readonly(table), math = readonly(math),
  os = readonly({ clock = natives.clock }),
  coroutine = readonly(coroutine),
  redis = readonly(redis), server = readonly(redis),
  cjson = readonly(natives.cjson), cmsgpack = readonly(natives.cmsgpack), bit = readonly(natives.bit),
  struct = readonly(natives.struct),
}

getmetatable('').__metatable = readonly({ __index = base.string })

local function missing(_, name)
  raw_error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

-- The globals, the table that they are read from, and what leads there.
local function make_globals()
  local names = setmetatable({}, { __index = missing })
  for name, value in pairs(base) do names[name] = value end
  local proxy, meta = readonly(names)
  names._G = proxy
  function names.load(read, name) return load_own(proxy, read, name) end
  function names.loadstring(text, name) return loadstring_own(proxy, text, name) end
  return proxy, names, meta
end

local script_globals, script_names = make_globals()

local function set_calls(call, pcall)
  redis.call, redis.pcall = call, pcall
end

-- The functions that the library registers which is being loaded.
local registered

-- An error in these words, without a place.
local function refuse(text)
  raw_error({ err = 'ERR ' .. text }, 0)
end

local FLAGS = {
  ['no-writes'] = true, ['allow-oom'] = true, ['allow-stale'] = true, ['no-cluster'] = true,
  ['allow-cross-slot-keys'] = true,
}

local function is_text(value)
  return type(value) == 'string' or type(value) == 'number'
end

local function read_flags(flags)
  if type(flags) ~= 'table' then
    refuse('flags argument to redis.register_function must be a table representing function flags')
  end
  local read = {}
  for _, flag in ipairs(flags) do
    flag = is_text(flag) and tostring(flag):lower()
    if not FLAGS[flag] then refuse('unknown flag given') end
    read[flag] = true
  end
  return read
end

local function read_named(named)
  if type(named) ~= 'table' then
    refuse('calling redis.register_function with a single argument is only applicable to Lua table '
      .. '(representing named arguments).')
  end
  local made = { flags = {} }
  for key, value in pairs(named) do
    if type(key) ~= 'string' and type(key) ~= 'number' then
      refuse('named argument key given to redis.register_function is not a string')
    end
    key = tostring(key):lower()
    if key == 'function_name' or key == 'description' then
      if not is_text(value) then
        refuse(key .. ' argument given to redis.register_function must be a string')
      end
      made[key] = tostring(value)
    elseif key == 'callback' then
      if type(value) ~= 'function' then
        refuse('callback argument given to redis.register_function must be a function')
      end
      made.callback = value
    elseif key == 'flags' then
      made.flags = read_flags(value)
    else
      refuse('unknown argument given to redis.register_function')
    end
  end
  if not made.function_name then refuse('redis.register_function must get a function name argument') end
  if not made.callback then refuse('redis.register_function must get a callback argument') end
  return made
end

local function register_function(...)
  local count, name, callback = select('#', ...), ...
  if count < 1 or count > 2 then refuse('wrong number of arguments to redis.register_function') end
  local made
  if count == 1 then
    made = read_named(name)
  else
    if not is_text(name) then refuse('first argument to redis.register_function must be a string') end
    if type(callback) ~= 'function' then
      refuse('second argument to redis.register_function must be a function')
    end
    made = { function_name = tostring(name), callback = callback, flags = {} }
  end
  if not match(made.function_name, '^[%w_]+$') then
    refuse('Library names can only contain letters, numbers, or underscores(_) and must be at least '
      .. 'one character long')
  end
  if registered[made.function_name] then refuse('Function already exists in the library') end
  registered[made.function_name] = made
end

-- What `redis` is while a library is loaded, and there is nothing else.
local loading = setmetatable({ register_function = register_function, log = natives.log }, { __index = missing })
for _, name in ipairs({ 'LOG_DEBUG', 'LOG_VERBOSE', 'LOG_NOTICE', 'LOG_WARNING', 'REDIS_VERSION', 'REDIS_VERSION_NUM' }) do
  loading[name] = redis[name]
end
loading = readonly(loading)

-- Functions keep the globals of their library. So these are other ones while it is loaded.
local function_globals, function_names, function_meta = make_globals()
local loading_names = setmetatable({ redis = loading, server = loading }, { __index = missing })

-- Runs the text of a library. Returns its functions by name.
local function load_library(f)
  registered = {}
  function_meta.__index = loading_names
  setfenv(f, function_globals)
  local ok, wrong = raw_xpcall(f, locate)
  function_meta.__index = function_names
  local made = registered
  registered = nil
  return ok, ok and made or wrong
end

return set_calls, load_library, script_globals, script_names
