-- The world that scripts and functions find. Each interpreter runs this once, and gets the functions
-- that it returns.
--
-- A call of a command suspends the whole interpreter, with its stack. So it works within anything:
-- `pcall`, metamethods, `table.sort`.

local natives = ...

local raw_pcall, raw_xpcall, raw_error = natives.pcall, xpcall, error
local create, resume, status = coroutine.create, coroutine.resume, coroutine.status
local type, tostring = type, tostring
local setfenv, byte, find, match, concat = setfenv, string.byte, string.find, string.match, table.concat
local is_stopped, understand, locate, memory = natives.is_stopped, natives.understand, natives.locate, natives.memory

-- An error of these functions has their names, as it has in Redis. So they are not called in place of
-- the caller (`return rawget(...)`), which would hide the name.
local rawget, rawset, getmetatable, setmetatable = rawget, rawset, getmetatable, setmetatable
local load, loadstring, foreach = load, loadstring, table.foreach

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

-- The functions of Lua that would see or change the empty table itself. `next`, `pairs` and
-- `table.insert` are in `stack/builtins.rs`.

local function rawget_own(t, key)
  local value = rawget(shared[t] or t, key)
  return value
end

local function rawset_own(t, key, value)
  if shared[t] then raw_error(READONLY, 0) end
  rawset(t, key, value)
  return t
end

local function getmetatable_own(t)
  if shared[t] then return nil end
  local meta = getmetatable(t)
  return meta
end

local function setmetatable_own(t, ...)
  if shared[t] then raw_error(READONLY, 0) end
  setmetatable(t, ...)
  return t
end

function table.foreach(t, f)
  local value = foreach(shared[t] or t, f)
  return value
end

-- What a protected call returns. A script that was stopped catches nothing any more.
local function caught(ok, ...)
  if ok then return ok, ... end
  if is_stopped() then raw_error((...), 0) end
  return false, understand((...))
end

-- As with Redis, the script reads the line of an error reply, not its table.
local function flat(ok, value, ...)
  if not ok and type(value) == 'table' and type(rawget(value, 'err')) == 'string' then value = value.err end
  return ok, value, ...
end

local function protected(f, ...)
  return flat(caught(raw_pcall(f, ...)))
end

local function handled(handler, ok, ...)
  if ok then return ok, ... end
  return ok, handler(...)
end

local function resume_own(co, ...)
  return caught(resume(co, ...))
end

local function unwrapped(ok, ...)
  if ok then return ... end
  raw_error((...), 0)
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

function redis.error_reply(text, other)
  if type(text) ~= 'string' or other ~= nil then return { err = 'ERR wrong number or type of arguments' } end
  if byte(text) == 45 then text = text:sub(2) end
  return { err = find(text, ' ', 1, true) and text or 'ERR ' .. text }
end

function redis.status_reply(text, other)
  if type(text) ~= 'string' or other ~= nil then return { err = 'ERR wrong number or type of arguments' } end
  return { ok = text }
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
  if f then setfenv(f, globals) end
  return f, wrong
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
    local part = read()
    if part == nil or part == '' then break end
    if type(part) ~= 'string' and type(part) ~= 'number' then
      return nil, 'reader function must return a string'
    end
    parts[#parts + 1] = part
  end
  return loadstring_own(globals, concat(parts), name or '=(load)')
end

local base = {
  assert = assert, error = error, getmetatable = getmetatable_own, setmetatable = setmetatable_own, ipairs = ipairs,
  next = natives.next, pairs = natives.pairs, rawequal = rawequal, rawget = rawget_own, rawset = rawset_own,
  select = select, tonumber = tonumber, tostring = tostring, type = type, unpack = natives.unpack, _VERSION = _VERSION,
  collectgarbage = function(what) return what == 'count' and memory() or 0 end,
  gcinfo = function() return math.floor(memory()) end,
  pcall = protected,
  xpcall = function(f, handler) return handled(handler, caught(raw_pcall(f))) end,
  string = readonly(string), table = readonly(table), math = readonly(math),
  os = readonly({ clock = natives.clock }),
  coroutine = readonly({
    create = create, resume = resume_own, yield = coroutine.yield, status = status,
    running = coroutine.running,
    wrap = function(f)
      local co = create(f)
      return function(...) return unwrapped(resume_own(co, ...)) end
    end,
  }),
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
