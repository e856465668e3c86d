//! The Lua interpreter, which runs one script at a time in a stackful coroutine.
//!
//! ```text
//!  begin ─▶ resume ─▶ Call: the core runs the command ─▶ resume with the reply ─▶ ... ─▶ Done, Failed
//!             └─────▶ Yielded: the core does other work ─▶ resume ─▶ ...
//! ```
//!
//! A script can be suspended anywhere, with its whole stack. So it may call commands inside a
//! `table.sort` comparison, and a long computation does not block its core.
//!
//! Based on `script_lua.c` and `function_lua.c` of Redis 7.2.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::Rc,
    sync::Arc,
};

use ahash::AHashMap;
use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};
use eagle_resp::{Args, OwnedArgs, RespValue as Resp};
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, MultiValue, RegistryKey, StdLib, Table, Value,
    VmState,
    chunk::ChunkMode,
    state::{GcIncParams, GcMode},
};

use crate::origin::monotonic_ns;

use super::{
    ACL_CHECK_COMMAND, EngineError, LibraryError, ScriptStep, bits, errors, json,
    library::{FunctionLibrary, LibraryFunction},
    msgpack, sha1_hex,
    stack::{self, CallBridge, CallBuffers},
    structs, values,
};

/// The memory limit of an interpreter while a script runs. Beyond it, the script fails.
pub(super) const MEMORY_BYTES_MAX: usize = 1 << 30;
/// The GC pause: the heap size that triggers a collection, in percent of the live data. Most live
/// data is the same in every run, so collecting more often would only cost time.
const GC_PAUSE_PERCENT: i32 = 400;
/// The same for an interpreter that uses more than [`LARGE_ENGINE_BYTES`].
const GC_PAUSE_PERCENT_LARGE: i32 = 200;
/// An interpreter above this size is not reused for the next script.
const LARGE_ENGINE_BYTES: usize = 64 << 20;
/// Values up to this size are created without the memory limit, which is faster.
const SMALL_VALUE_BYTES: usize = 64 << 10;
/// The address space of the coroutine's stack. Only the used part takes memory. It must hold 200
/// nested C calls plus the deepest pattern or JSON document, even with the large frames of a debug
/// build.
const STACK_BYTES: usize = 64 << 20;
/// The maximum length of a `redis.log` message. The rest is dropped.
const LOG_BYTES_MAX: usize = 1 << 20;
/// The number of instructions between two clock checks.
const HOOK_INSTRUCTIONS: u32 = 10_000;
/// How long a script computes before it yields to its core.
const TIME_SLICE_NS: u64 = 500_000;
/// The maximum compiled scripts that an interpreter caches.
const COMPILED_MAX: usize = 1000;
/// How long a library's source may run while it is loaded, as in Redis.
const LOAD_MAX_NS: u64 = 500_000_000;

/// The script or function to run.
#[derive(Clone, Debug)]
pub enum ScriptJob {
    /// A script.
    Script {
        /// Its source.
        source: Arc<[u8]>,
        /// The SHA-1 of the source, in hexadecimal.
        name: String,
    },
    /// A library function.
    Function {
        /// The library.
        library: Arc<FunctionLibrary>,
        /// The function's name.
        name: String,
    },
}

/// Runs Lua code, given `redis.call` and `redis.pcall`. Returns whether it succeeded, and the value
/// or error.
type LuaWork = Box<dyn FnOnce(&Function, &Function) -> mlua::Result<(bool, Value)>>;

/// The value that the suspended coroutine is resumed with.
enum ResumeInput {
    /// Start this work. No script is running.
    Begin(LuaWork),
    /// The reply to the call, encoded as for a client.
    Reply(Vec<u8>),
    Continue,
    /// Stop with this error line.
    Stop(&'static str),
    /// The interpreter is being dropped. No script is running.
    Exit,
}

/// The coroutine. It lives as long as its interpreter, and so do the functions created for it.
type LuaFiber = Coroutine<ResumeInput, ScriptStep, ()>;

/// State shared between the core and the interpreter's native functions.
struct EngineSignals {
    buffers: CallBuffers,
    /// The script wants RESP3 replies.
    is_resp3: Cell<bool>,
    /// The script must stop.
    is_stopped: Cell<bool>,
    /// A nanosecond clock.
    clock: fn() -> u64,
    /// When the script must yield.
    yield_at_ns: Cell<u64>,
    /// The script's `cjson` settings.
    json: Rc<Cell<json::CjsonSettings>>,
}

/// The functions of `prelude.lua`, the Lua code that builds the scripts' environment.
#[derive(Clone)]
struct PreludeFunctions {
    run_script: Function,
    load_library: Function,
    run_function: Function,
}

/// The libraries that an interpreter has loaded, with their function tables. These are stored in
/// the registry, because there may be more than Lua can hand to Rust as references.
type LoadedLibraries = Rc<RefCell<AHashMap<String, (Arc<FunctionLibrary>, RegistryKey)>>>;

/// A Lua interpreter.
pub struct ScriptEngine {
    lua: Lua,
    prelude: PreludeFunctions,
    signals: Rc<EngineSignals>,
    compiled: AHashMap<String, Function>,
    loaded: LoadedLibraries,
    fiber: LuaFiber,
    is_running: bool,
    /// The work that the coroutine starts when the engine is resumed.
    pending_start: Option<ResumeInput>,
}

impl fmt::Debug for ScriptEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScriptEngine").finish_non_exhaustive()
    }
}

impl Default for ScriptEngine {
    fn default() -> Self {
        Self::new(monotonic_ns)
    }
}

impl Drop for ScriptEngine {
    fn drop(&mut self) {
        // A stack that is in use cannot be freed.
        self.stop("ERR the script was ended");
        if !self.fiber.done() {
            self.fiber.resume(ResumeInput::Exit);
        }
    }
}

impl ScriptEngine {
    /// An interpreter whose scripts yield according to this nanosecond clock.
    ///
    /// # Panics
    /// If it cannot be allocated.
    #[must_use]
    pub fn new(clock: fn() -> u64) -> Self {
        Self::try_new(clock).expect("the prelude runs")
    }

    fn try_new(clock: fn() -> u64) -> mlua::Result<Self> {
        let lua =
            Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().pause(GC_PAUSE_PERCENT)));
        let signals = Rc::new(EngineSignals {
            buffers: CallBuffers::default(),
            is_resp3: Cell::new(false),
            is_stopped: Cell::new(false),
            clock,
            yield_at_ns: Cell::new(u64::MAX),
            json: Rc::default(),
        });
        let natives = natives(&lua, &signals)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("@prelude");
        let (run_script, load_library, run_function) = prelude.call((natives,))?;
        lua.set_app_data(signals.clone());
        lua.set_global_hook(
            HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS),
            |lua, _| {
                if lua.used_memory() > LARGE_ENGINE_BYTES {
                    let pause = GcIncParams::default().pause(GC_PAUSE_PERCENT_LARGE);
                    lua.gc_set_mode(GcMode::Incremental(pause));
                }
                yield_if_due(lua)?;
                Ok(VmState::Continue)
            },
        )?;
        let (fiber_lua, shared_signals) = (lua.clone(), signals.clone());
        let stack = DefaultStack::new(STACK_BYTES).map_err(Error::external)?;
        let fiber = Coroutine::with_stack(stack, move |yielder, first| {
            fiber_main(&fiber_lua, yielder, &shared_signals, first);
        });
        Ok(Self {
            lua,
            prelude: PreludeFunctions { run_script, load_library, run_function },
            signals,
            compiled: AHashMap::new(),
            loaded: LoadedLibraries::default(),
            fiber,
            is_running: false,
            pending_start: None,
        })
    }

    /// The interpreter's memory, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.lua.used_memory()
    }

    /// Whether a script has left so much garbage that a new interpreter is cheaper.
    #[must_use]
    pub fn is_too_large_to_reuse(&self) -> bool {
        self.memory() > LARGE_ENGINE_BYTES
    }

    /// Compiles a script.
    ///
    /// # Errors
    /// The compile error and its location.
    pub fn compile(&self, source: &[u8]) -> Result<Function, EngineError> {
        compile(&self.lua, source, "@user_script")
    }

    /// Prepares a script or function, which runs when the engine is resumed. The first `keys`
    /// arguments are keys.
    ///
    /// # Errors
    /// The script does not compile, or there is no memory for it.
    pub fn begin(
        &mut self,
        job: &ScriptJob,
        args: Args<'_>,
        keys: usize,
    ) -> Result<(), EngineError> {
        assert!(!self.is_running && self.pending_start.is_none(), "one script at a time");
        let (keys, argv) = stack::keys_and_argv(&self.lua, args, keys)
            .map_err(|error| EngineError::Interpreter(error.to_string()))?;
        let (lua, prelude, loaded) = (self.lua.clone(), self.prelude.clone(), self.loaded.clone());
        match job {
            ScriptJob::Script { source, name } => {
                let function = self.compiled(source, name)?;
                self.start(move |call, pcall| {
                    prelude.run_script.call((call, pcall, function, keys, argv))
                })
            }
            ScriptJob::Function { library, name } => {
                let (library, name) = (library.clone(), name.clone());
                self.start(move |call, pcall| {
                    let functions = match loaded_functions(&lua, &loaded, &library) {
                        Some(functions) => functions,
                        None => match load(&lua, &prelude, &library.source)? {
                            (true, Value::Table(functions)) => {
                                let entry =
                                    (library.clone(), lua.create_registry_value(&functions)?);
                                loaded.borrow_mut().insert(library.name.clone(), entry);
                                functions
                            }
                            (_, error_value) => return Ok((false, error_value)),
                        },
                    };
                    let callback: Function = functions.get::<Table>(name)?.get("callback")?;
                    prelude.run_function.call((call, pcall, callback, keys, argv))
                })
            }
        }
    }

    fn compiled(&mut self, source: &[u8], name: &str) -> Result<Function, EngineError> {
        if let Some(function) = self.compiled.get(name) {
            return Ok(function.clone());
        }
        let function = self.compile(source)?;
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
        }
        self.compiled.insert(name.to_owned(), function.clone());
        Ok(function)
    }

    fn start(
        &mut self,
        work: impl FnOnce(&Function, &Function) -> mlua::Result<(bool, Value)> + 'static,
    ) -> Result<(), EngineError> {
        if self.fiber.done() {
            return Err(EngineError::OutOfMemory);
        }
        self.signals.is_stopped.set(false);
        self.signals.is_resp3.set(false);
        self.signals.json.set(json::CjsonSettings::default());
        self.pending_start = Some(ResumeInput::Begin(Box::new(work)));
        Ok(())
    }

    /// Starts a new time slice for the running script.
    pub fn begin_time_slice(&self) {
        self.signals.yield_at_ns.set((self.signals.clock)() + TIME_SLICE_NS);
    }

    /// Resumes the script, with the reply to its pending call if it has one.
    ///
    /// # Panics
    /// If no script was started.
    pub fn resume_script(&mut self, reply: Option<Vec<u8>>) -> ScriptStep {
        let input = self
            .pending_start
            .take()
            .unwrap_or_else(|| reply.map_or(ResumeInput::Continue, ResumeInput::Reply));
        self.resume(input)
    }

    /// An empty buffer for the reply to a call.
    #[must_use]
    pub fn reply_buffer(&self) -> Vec<u8> {
        self.signals.buffers.take_reply()
    }

    /// Takes back the arguments of a call, to reuse their buffer.
    pub fn recycle_args(&self, args: OwnedArgs) {
        self.signals.buffers.recycle_args(args);
    }

    /// Stops the running script, if any.
    pub fn stop(&mut self, line: &'static str) -> Option<ScriptStep> {
        if self.pending_start.take().is_some() {
            return Some(errors::unlocated_failure(line));
        }
        let mut last = None;
        while self.is_running {
            self.signals.is_stopped.set(true);
            last = Some(self.resume(ResumeInput::Stop(line)));
        }
        // At the limit of nested C calls, Lua replaces the error by one of its own.
        if let Some(ScriptStep::Failed { line: raised, .. }) = &mut last {
            *raised = line.into();
        }
        last
    }

    fn resume(&mut self, input: ResumeInput) -> ScriptStep {
        let step = match self.fiber.resume(input) {
            CoroutineResult::Yield(step) => step,
            CoroutineResult::Return(()) => errors::unlocated_failure("ERR not enough memory"),
        };
        self.is_running = matches!(step, ScriptStep::Call { .. } | ScriptStep::Yielded);
        step
    }

    /// Runs a library's source, and returns the functions that it registers.
    ///
    /// # Errors
    /// The source does not compile, fails, or runs for too long.
    pub fn load_library_functions(
        &mut self,
        source: &[u8],
    ) -> Result<Vec<LibraryFunction>, LibraryError> {
        compile(&self.lua, source, "@user_function").map_err(LibraryError::Compile)?;
        let (lua, prelude, source) = (self.lua.clone(), self.prelude.clone(), source.to_vec());
        self.start(move |_, _| load(&lua, &prelude, &source)).map_err(LibraryError::Start)?;
        let until_ns = (self.signals.clock)() + LOAD_MAX_NS;
        let step = loop {
            self.begin_time_slice();
            match self.resume_script(None) {
                ScriptStep::Yielded if (self.signals.clock)() >= until_ns => {
                    break self.stop("ERR FUNCTION LOAD timeout");
                }
                ScriptStep::Yielded => {}
                step => break Some(step),
            }
        };
        let message = match step {
            Some(ScriptStep::Done { value: Value::Table(functions), .. }) => {
                match registered_functions(&functions) {
                    Ok(registered) => return Ok(registered),
                    Err(error) => format!("ERR {error}"),
                }
            }
            Some(ScriptStep::Failed { line, .. }) => String::from_utf8_lossy(&line).into_owned(),
            _ => "ERR unknown error".to_owned(),
        };
        Err(LibraryError::Register(message))
    }
}

/// Bytes that a script may still allocate.
pub(super) fn remaining_memory(lua: &Lua) -> usize {
    MEMORY_BYTES_MAX.saturating_sub(lua.used_memory())
}

/// Lets the core do other work if the running script has used up its time slice.
///
/// # Errors
/// The script was killed meanwhile.
pub(super) fn yield_if_due(lua: &Lua) -> mlua::Result<()> {
    let signals = lua.app_data_ref::<Rc<EngineSignals>>();
    if signals.is_some_and(|signals| signals.yield_at_ns.get() <= (signals.clock)()) {
        lua.named_registry_value::<Function>("pause")?.call::<()>(())?;
    }
    Ok(())
}

/// Creates values of about `bytes` for a running script. While the memory limit is far away, small
/// values are created without it, because a protected call would cost more than the value.
pub(super) fn create_values<T>(
    lua: &Lua,
    bytes: usize,
    make: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    if bytes > SMALL_VALUE_BYTES || lua.used_memory() > MEMORY_BYTES_MAX / 2 {
        return make();
    }
    lua.set_memory_limit(0)?;
    let created = make();
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    created
}

fn compile(lua: &Lua, source: &[u8], name: &str) -> Result<Function, EngineError> {
    // The `#!` line is left empty, so that the line numbers stay the same.
    let code_start = if source.starts_with(b"#!") {
        source.iter().position(|byte| *byte == b'\n')
    } else {
        Some(0)
    };
    let source = code_start.map_or(&[][..], |code_start| &source[code_start..]);
    let chunk = lua.load(source).set_name(name).set_mode(ChunkMode::Text);
    // The limit also prevents the lexer's 32-bit lengths from overflowing.
    let compiled = lua.set_memory_limit(MEMORY_BYTES_MAX).and_then(|limit_before| {
        let compiled = chunk.into_function();
        lua.set_memory_limit(limit_before).and(compiled)
    });
    compiled.map_err(|error| match error {
        Error::SyntaxError { message, .. } => EngineError::Syntax(message),
        error => EngineError::Interpreter(error.to_string()),
    })
}

/// A library's function table, if this version of it is loaded.
fn loaded_functions(
    lua: &Lua,
    loaded: &LoadedLibraries,
    library: &Arc<FunctionLibrary>,
) -> Option<Table> {
    let loaded = loaded.borrow();
    let (loaded_library, functions) = loaded.get(&library.name)?;
    Arc::ptr_eq(loaded_library, library).then(|| lua.registry_value(functions).ok())?
}

/// Runs the source of a library.
fn load(lua: &Lua, prelude: &PreludeFunctions, source: &[u8]) -> mlua::Result<(bool, Value)> {
    let function = compile(lua, source, "@user_function").map_err(Error::runtime)?;
    prelude.load_library.call(function)
}

/// The functions that a library has registered, sorted by name.
fn registered_functions(functions: &Table) -> mlua::Result<Vec<LibraryFunction>> {
    let (mut list, mut description_bytes) = (Vec::new(), 0);
    for pair in functions.pairs::<String, Table>() {
        let (name, created) = pair?;
        let flags: Table = created.get("flags")?;
        let flags = flags
            .pairs::<String, bool>()
            .map(|flag| Ok(flag?.0))
            .collect::<mlua::Result<Vec<_>>>()?;
        // Many functions may share one string in Lua, but here each gets a copy.
        let description: Option<String> = created.get("description")?;
        description_bytes += description.as_ref().map_or(0, String::len);
        if description_bytes > MEMORY_BYTES_MAX {
            return Err(Error::external("not enough memory"));
        }
        list.push(LibraryFunction::new(name, description, &flags));
    }
    list.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(list)
}

/// The coroutine's body: runs one script after another on a stack that can be suspended.
fn fiber_main(
    lua: &Lua,
    yielder: &Yielder<ResumeInput, ScriptStep>,
    signals: &EngineSignals,
    first: ResumeInput,
) {
    // `false`: the error is not counted in the stats yet.
    let stopped = |line: &'static str| errors::error_line(line.as_bytes().to_vec(), false);
    let stop_line = Cell::new(None);
    let suspend_for_call = |args| {
        let is_resp3 = signals.is_resp3.get();
        match yielder.suspend(ScriptStep::Call { args, is_resp3 }) {
            ResumeInput::Reply(reply) => *signals.buffers.reply.borrow_mut() = reply,
            ResumeInput::Stop(line) => stop_line.set(Some(line)),
            _ => unreachable!("a call has a reply"),
        }
        !is_resp3 && stop_line.get().is_none()
    };
    let reply = || match stop_line.take() {
        Some(line) => Err(stopped(line)),
        // A connection that is being closed gets no reply.
        None => Ok(match Resp::parse(&signals.buffers.reply.borrow()) {
            Ok(Some((reply, _))) => reply,
            _ => Resp::Error(b"ERR the connection was closed".to_vec()),
        }),
    };
    // If the functions cannot be allocated, the coroutine ends, and every script fails.
    let _ended = lua.scope(|scope| {
        // If a call names no command, its error belongs to the script and not to a command.
        let call_result = scope.create_function(|lua, is_command: bool| match reply()? {
            Resp::Error(line) => Err(errors::error_line(line, is_command)),
            reply => values::read(lua, &reply, signals.is_resp3.get()),
        })?;
        let pcall_result = scope.create_function(|lua, is_command: bool| {
            let reply = reply()?;
            let value = values::read(lua, &reply, signals.is_resp3.get())?;
            if let (Value::Table(table), Resp::Error(_), true) = (&value, reply, is_command) {
                table.raw_set(errors::IS_COUNTED_FIELD, true)?;
            }
            Ok(value)
        })?;
        let pause = scope.create_function(|_, ()| match yielder.suspend(ScriptStep::Yielded) {
            ResumeInput::Stop(line) => Err(stopped(line)),
            _ => Ok(()),
        })?;
        lua.set_named_registry_value("pause", pause)?;
        let calls = CallBridge { buffers: &signals.buffers, suspend_for_call: &suspend_for_call };
        calls.with_call_functions(lua, [call_result, pcall_result], |call, pcall| {
            let mut input = first;
            while let ResumeInput::Begin(work) = input {
                input = yielder.suspend(run(lua, signals, || work(call, pcall))?);
            }
            Ok(())
        })
    });
}

/// Runs one script to completion.
fn run(
    lua: &Lua,
    signals: &EngineSignals,
    work: impl FnOnce() -> mlua::Result<(bool, Value)>,
) -> mlua::Result<ScriptStep> {
    // Set the limit only while it runs: under a limit, each of our values is created in a protected
    // call.
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    let done = work();
    lua.set_memory_limit(0)?;
    // A large reply buffer is not retained for the next script.
    signals.buffers.reply.replace(signals.buffers.take_reply());
    Ok(match done {
        Ok((true, value)) => ScriptStep::Done { value, is_resp3: signals.is_resp3.get() },
        Ok((false, error_value)) => errors::to_failure(&error_value),
        Err(error) => {
            errors::to_failure(&errors::to_error_table(lua, Value::Error(Box::new(error)), None))
        }
    })
}

/// The native functions and values that `prelude.lua` builds on.
fn natives(lua: &Lua, signals: &Rc<EngineSignals>) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    let text = |values: &MultiValue| match (values.len(), values.front()) {
        (1, Some(value)) => values::to_arg(value),
        _ => None,
    };
    let sha1hex = move |_: &Lua, values: MultiValue| {
        if values.len() != 1 {
            return Err(script_error("wrong number of arguments"));
        }
        Ok(sha1_hex(&text(&values).unwrap_or_default()))
    };
    // The name of the pseudo-command behind `redis.acl_check_cmd`.
    natives.set("check", lua.create_string(ACL_CHECK_COMMAND)?)?;
    natives.set("sha1hex", lua.create_function(sha1hex)?)?;
    natives.set("log", lua.create_function(log)?)?;
    natives.set("set_repl", lua.create_function(set_repl)?)?;
    let shared_signals = signals.clone();
    let setresp = move |lua: &Lua, values: MultiValue| {
        if values.len() != 1 {
            return Err(script_error("redis.setresp() requires one argument."));
        }
        let version = lua.coerce_number(values.front().cloned().unwrap_or(Value::Nil))?;
        if version != Some(2.0) && version != Some(3.0) {
            return Err(script_error("RESP version must be 2 or 3."));
        }
        shared_signals.is_resp3.set(version == Some(3.0));
        Ok(())
    };
    natives.set("setresp", lua.create_function(setresp)?)?;
    let stop_signals = signals.clone();
    // The hook cannot yield at Lua's limit of nested C calls, and raises an error instead. A script
    // that keeps catching that error yields here.
    let is_stopped = move |lua: &Lua, ()| yield_if_due(lua).map(|()| stop_signals.is_stopped.get());
    natives.set("is_stopped", lua.create_function(is_stopped)?)?;
    natives.set(
        "understand",
        lua.create_function(|lua, error: Value| Ok(errors::to_caught_value(lua, error)))?,
    )?;
    natives.set(
        "locate",
        lua.create_function(|lua, error: Value| Ok(errors::to_located_table(lua, error)))?,
    )?;
    let (clock, created_ns) = (signals.clock, (signals.clock)());
    let seconds = move |_: &Lua, ()| Ok(((clock)() - created_ns) as f64 / 1e9);
    natives.set("clock", lua.create_function(seconds)?)?;
    let memory = |lua: &Lua, ()| Ok(lua.used_memory() as f64 / 1024.0);
    natives.set("memory", lua.create_function(memory)?)?;
    natives.set("version", crate::REDIS_VERSION)?;
    natives.set("version_number", version_number(crate::REDIS_VERSION))?;
    stack::add_base_functions(lua, &natives)?;
    natives.set("cjson", json::library(lua, &signals.json)?)?;
    natives.set("cmsgpack", msgpack::library(lua)?)?;
    natives.set("bit", bits::library(lua)?)?;
    natives.set("struct", structs::library(lua)?)?;
    Ok(natives)
}

/// `redis.REDIS_VERSION_NUM`: one byte for each part of the version.
fn version_number(version: &str) -> u32 {
    let parts = version.split('.').map(|part| part.parse::<u8>().expect("a part of a version"));
    parts.fold(0, |number, part| number << 8 | u32::from(part))
}

/// An error with this message and no source location.
fn script_error(line: &str) -> Error {
    errors::error_line(format!("ERR {line}").into_bytes(), false)
}

/// `redis.log`: takes a level, followed by strings or numbers.
fn log(lua: &Lua, values: MultiValue) -> mlua::Result<()> {
    if values.len() < 2 {
        return Err(script_error("redis.log() requires two arguments or more."));
    }
    let mut values = values.into_iter();
    let Some(level) = lua.coerce_number(values.next().unwrap_or(Value::Nil))? else {
        return Err(script_error("First argument must be a number (log level)."));
    };
    let mut text = Vec::new();
    for part in values.filter_map(|value| lua.coerce_string(value).ok().flatten()) {
        let remaining = LOG_BYTES_MAX - text.len();
        text.extend(b" ".iter().chain(part.as_bytes().iter()).take(remaining));
    }
    let text = String::from_utf8_lossy(text.get(1..).unwrap_or_default());
    match level as i64 {
        0 | 1 => tracing::debug!("script: {text}"),
        2 => tracing::info!("script: {text}"),
        3 => tracing::warn!("script: {text}"),
        _ => return Err(script_error("Invalid log level.")),
    }
    Ok(())
}

/// `redis.set_repl`: validates its argument as Redis does, but effects are always replicated.
fn set_repl(lua: &Lua, values: MultiValue) -> mlua::Result<()> {
    const INVALID_FLAGS: &str = "Invalid replication flags. Please use REPL_AOF, REPL_REPLICA, REPL_ALL or \
                         REPL_NONE.";
    if values.len() != 1 {
        return Err(script_error("redis.set_repl() requires one argument."));
    }
    let flags = lua.coerce_number(values.into_iter().next().unwrap_or(Value::Nil))?;
    let is_known = (0..=3).contains(&(flags.unwrap_or(0.0) as i64));
    if is_known { Ok(()) } else { Err(script_error(INVALID_FLAGS)) }
}
