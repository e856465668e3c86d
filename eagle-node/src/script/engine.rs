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
//! Between scripts, the Lua stack holds a few values that each script needs. A script and its
//! arguments are pushed above them, and its result stays there until it is written.
//!
//! Scripts and functions see the same API as in Redis 7.2.

mod natives;

use std::{
    cell::Cell,
    ffi::{CStr, c_int},
    fmt,
    sync::{Arc, LazyLock, Weak},
    time::Instant,
};

use ahash::AHashMap;
use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};
use eagle_resp::{Args, OwnedArgs, Reply, RespValue as Resp};
use eagle_shard::compact_sort::CompactSort;
use mlua::{Error, Function, Lua, RegistryKey, Table, Value, chunk::ChunkMode, ffi};

use super::{
    EngineError, LibraryError, ReplyErrors, ScriptStep, SharedEngine, errors, json,
    library::{FunctionLibrary, LibraryFunction, LibraryOrigin},
    reply,
    stack::{
        LuaStack, StackIndex,
        calls::CallBridge,
        fiber::LocalFiber,
        state::{EngineState, Interpreter, MainLuaThread},
    },
    values,
};

/// The memory limit of an interpreter while a script runs. Beyond it, the script fails.
pub(super) const MEMORY_BYTES_MAX: usize = 1 << 30;
/// An interpreter above this size is not reused for the next script.
const LARGE_ENGINE_BYTES: usize = 64 << 20;
/// The address space of the coroutine's stack. Only the used part takes memory. It must hold 200
/// nested C calls plus the deepest pattern or JSON document, even with the large frames of a debug
/// build.
const STACK_BYTES: usize = 64 << 20;
/// How long a script computes before it yields to its core.
const TIME_SLICE_NS: u64 = 500_000;
/// The maximum compiled scripts that an interpreter caches.
const COMPILED_MAX: usize = 1000;
/// How long the source of a client's library may run while it is loaded, as in Redis.
const LOAD_MAX_NS: u64 = 500_000_000;

/// The values that stay on the Lua stack, above [`reply::FIELD_NAMES`]: the error handler, the
/// table behind the scripts' globals, and the names `KEYS` and `ARGV`.
const HANDLER_AT: StackIndex = reply::FIELD_NAMES.len() as StackIndex + 1;
const GLOBALS_AT: StackIndex = HANDLER_AT + 1;
const ARRAY_NAMES_AT: [StackIndex; 2] = [GLOBALS_AT + 1, GLOBALS_AT + 2];
const IDLE_TOP: StackIndex = ARRAY_NAMES_AT[1];
/// The name in the registry under which a value passes between the stack and mlua.
const TRANSFER: &str = "transfer";
const TRANSFER_C: &CStr = c"transfer";

/// The script or function to run.
#[derive(Clone, Debug)]
pub enum ScriptJob {
    /// A script.
    Script {
        /// Its source.
        source: Arc<[u8]>,
        /// The SHA-1 of the source, in hexadecimal.
        name: Arc<str>,
    },
    /// A library function.
    Function {
        /// The library.
        library: Arc<FunctionLibrary>,
        /// The function's name.
        name: Arc<str>,
    },
}

impl ScriptJob {
    /// The script's SHA-1, or the function's name.
    pub(crate) fn name(&self) -> &str {
        let (Self::Script { name, .. } | Self::Function { name, .. }) = self;
        name
    }

    /// The interpreter that it needs, if its library has mutable variables.
    #[inline]
    pub(crate) fn shared_engine(&self) -> Option<&SharedEngine> {
        match self {
            Self::Script { .. } => None,
            Self::Function { library, .. } => library.shared_engine.as_ref(),
        }
    }

    /// Whether it is a library function.
    pub(crate) fn is_function(&self) -> bool {
        matches!(self, Self::Function { .. })
    }
}

/// What the coroutine is to run.
enum LuaTask {
    /// The compiled script at the top of the stack.
    Script,
    /// The function with this name. Its keys and arguments are at the top of the stack.
    Function(Arc<FunctionLibrary>, Arc<str>),
    /// The source of a library. Its functions are left in the registry, under [`TRANSFER`].
    Library(Box<[u8]>),
}

/// The value that the suspended coroutine is resumed with.
enum ResumeInput {
    /// Start this task. No script is running.
    Begin(LuaTask),
    /// The reply to the call, encoded as for a client.
    Reply(Vec<u8>),
    Continue,
    /// Stop with this error line.
    Stop(&'static str),
    /// The interpreter is being dropped. No script is running.
    Exit,
}

/// The coroutine. It lives as long as its interpreter, and so do the functions created for it.
type LuaFiber = LocalFiber<ResumeInput, ScriptStep>;

/// The part of an interpreter that its coroutine owns.
struct TaskRunner {
    lua: Lua,
    thread: MainLuaThread,
    /// The functions of `prelude.lua`, the Lua code that builds the scripts' environment.
    set_calls: Function,
    load_library: Function,
    /// The loaded libraries, with their function tables. These are stored in the registry, because
    /// there may be more than Lua can hand to Rust as references.
    loaded: AHashMap<String, (Weak<FunctionLibrary>, RegistryKey)>,
    /// The bytes in use after the last full collection.
    live_bytes: usize,
}

/// A Lua interpreter. Any thread may own it, but only its creator may run scripts in it or drop it,
/// unless it belongs to a [`SharedEngine`].
pub struct ScriptEngine {
    script_globals: Table,
    compiled: AHashMap<Arc<str>, RegistryKey>,
    fiber: LuaFiber,
    is_running: bool,
    is_shared: bool,
    /// The work that the coroutine starts when the engine is resumed.
    pending_start: Option<ResumeInput>,
    /// The last field, because the others refer to it until they are dropped.
    interpreter: Interpreter,
}

// SAFETY: it owns all references to its Lua state, and all clones of the `Rc`s in there. The fiber
// asserts that it runs on its own thread.
unsafe impl Send for ScriptEngine {}

impl fmt::Debug for ScriptEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScriptEngine").finish_non_exhaustive()
    }
}

impl Default for ScriptEngine {
    fn default() -> Self {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        Self::new(|| 1 + START.elapsed().as_nanos() as u64)
    }
}

impl Drop for ScriptEngine {
    fn drop(&mut self) {
        // A stack that is in use cannot be freed.
        self.stop("ERR the script was ended");
        self.fiber.end_visit();
        if !self.fiber.is_done() && (!self.is_shared || self.is_on_own_thread()) {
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
        let interpreter = Interpreter::new(clock);
        let thread = interpreter.main_thread();
        // SAFETY: no script has started, and the engine drops the interpreter last.
        let (lua, stack) = unsafe { (interpreter.lua(), thread.stack()) };
        let natives = natives::create(lua)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("@prelude");
        let (set_calls, load_library, script_globals, script_names): (_, _, _, Value) =
            prelude.call((&natives,))?;
        assert!(stack.top() == 0 && stack.reserve(IDLE_TOP + ffi::LUA_MINSTACK));
        reply::FIELD_NAMES.iter().for_each(|name| stack.push_text(name.as_bytes()));
        for value in [natives.get("locate")?, script_names] {
            lua.set_named_registry_value(TRANSFER, value)?;
            stack.push_registered(TRANSFER_C);
        }
        stack.push_text(b"KEYS");
        stack.push_text(b"ARGV");
        drop(natives);
        let (lua, loaded) = (lua.clone(), AHashMap::new());
        let runner = TaskRunner { lua, thread, set_calls, load_library, loaded, live_bytes: 0 };
        let fiber_stack = DefaultStack::new(STACK_BYTES).map_err(Error::external)?;
        let fiber = Coroutine::with_stack(fiber_stack, move |yielder, first| {
            fiber_main(runner, yielder, first);
        });
        Ok(Self {
            script_globals,
            compiled: AHashMap::new(),
            fiber: LocalFiber::new(fiber),
            is_running: false,
            is_shared: false,
            pending_start: None,
            interpreter,
        })
    }

    fn state(&self) -> &EngineState {
        self.interpreter.state()
    }

    fn lua(&self) -> &Lua {
        assert!(!self.is_running, "no script is suspended");
        // SAFETY: as asserted. Its values are only stored in the fields before the interpreter.
        unsafe { self.interpreter.lua() }
    }

    /// Whether this thread has created it.
    pub(crate) fn is_on_own_thread(&self) -> bool {
        self.fiber.is_on_own_thread()
    }

    /// Lets this thread run the next script.
    pub(super) fn visit_this_thread(&mut self) {
        assert!(!self.is_running && self.pending_start.is_none(), "the script has ended");
        self.is_shared = true;
        // SAFETY: between scripts, the fiber is suspended in the loop of `fiber_main`, which only
        // passes values to and from `TaskRunner::run`. That is never inlined. The code before the
        // loop runs on the creator's thread, as `end_visit` ensures, and the code after it too.
        unsafe { self.fiber.visit_this_thread() };
    }

    /// Returns whether other threads can use it next.
    pub(super) fn end_visit(&mut self) -> bool {
        assert!(!self.is_running && self.pending_start.is_none(), "the script has ended");
        self.fiber.end_visit();
        self.fiber.has_started() && !self.fiber.is_done()
    }

    /// The interpreter's memory, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.state().heap.resident_bytes()
    }

    /// Whether a script has left so much garbage that a new interpreter is cheaper.
    #[must_use]
    pub fn is_too_large_to_reuse(&self) -> bool {
        self.memory() > LARGE_ENGINE_BYTES
    }

    /// Checks that a script compiles.
    ///
    /// # Errors
    /// The compile error and its location.
    pub fn check_syntax(&self, source: &[u8]) -> Result<(), EngineError> {
        compile(self.lua(), self.state(), source, "@user_script").map(drop)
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
        // SAFETY: no script is suspended, and mlua leaves the stack as it was.
        let stack = &unsafe { self.interpreter.main_thread().stack() };
        // There is no memory limit yet, so nothing here raises a Lua error.
        let arrays = [args.first(keys), args.from(keys)];
        stack.set_top(IDLE_TOP);
        match job {
            ScriptJob::Script { source, name } => {
                stack.push_element(ffi::LUA_REGISTRYINDEX, self.compiled(source, name)?);
                for (name_at, array) in ARRAY_NAMES_AT.into_iter().zip(arrays) {
                    stack.push_copy(name_at);
                    push_array(stack, array);
                    stack.set_entry(GLOBALS_AT);
                }
                self.start(LuaTask::Script)
            }
            ScriptJob::Function { library, name } => {
                arrays.into_iter().for_each(|array| push_array(stack, array));
                self.start(LuaTask::Function(library.clone(), name.clone()))
            }
        }
    }

    /// The index of a compiled script in the registry.
    fn compiled(&mut self, source: &[u8], name: &Arc<str>) -> Result<c_int, EngineError> {
        if let Some(key) = self.compiled.get(name) {
            return Ok(key.id());
        }
        let function = compile(self.lua(), self.state(), source, "@user_script")?;
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
            self.lua().expire_registry_values();
        }
        let key = function
            .set_environment(self.script_globals.clone())
            .and_then(|_| self.lua().create_registry_value(function))
            .map_err(|error| EngineError::Interpreter(error.to_string()))?;
        Ok(self.compiled.entry(name.clone()).or_insert(key).id())
    }

    fn start(&mut self, task: LuaTask) -> Result<(), EngineError> {
        if self.fiber.is_done() {
            return Err(EngineError::OutOfMemory);
        }
        self.state().is_stopped.set(false);
        self.state().is_resp3.set(false);
        self.state().json.set(json::CjsonSettings::default());
        self.state().random_state.set(None);
        self.pending_start = Some(ResumeInput::Begin(task));
        Ok(())
    }

    /// Writes the value that a script has returned, after [`ScriptStep::Done`].
    ///
    /// # Panics
    /// If there is none.
    pub fn write_result(&mut self, reply: &mut Reply<'_>) -> ReplyErrors {
        assert!(!self.is_running && self.pending_start.is_none(), "the script has ended");
        // SAFETY: no script is suspended.
        let stack = &unsafe { self.interpreter.main_thread().stack() };
        assert!(stack.top() == IDLE_TOP + 1, "a script has returned");
        let errors = reply::write(stack, self.state().is_resp3.get(), reply);
        stack.set_top(IDLE_TOP);
        errors
    }

    /// Starts a new time slice for the running script.
    pub fn begin_time_slice(&self) {
        self.state().yield_at_ns.set((self.state().clock)() + TIME_SLICE_NS);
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
        self.state().buffers.take_reply()
    }

    /// Takes back the arguments of a call, to reuse their buffer.
    pub fn recycle_args(&self, args: OwnedArgs) {
        self.state().buffers.recycle_args(args);
    }

    /// Stops the running script, if any.
    pub fn stop(&mut self, line: &'static str) -> Option<ScriptStep> {
        if self.pending_start.take().is_some() {
            return Some(errors::unlocated_failure(line));
        }
        let mut last = None;
        while self.is_running {
            self.state().is_stopped.set(true);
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
        origin: LibraryOrigin,
    ) -> Result<Vec<LibraryFunction>, LibraryError> {
        compile(self.lua(), self.state(), source, "@user_function")
            .map_err(LibraryError::Compile)?;
        self.start(LuaTask::Library(source.into())).map_err(LibraryError::Start)?;
        let until_ns = match origin {
            LibraryOrigin::Client => (self.state().clock)() + LOAD_MAX_NS,
            LibraryOrigin::Stored => u64::MAX,
        };
        let step = loop {
            self.begin_time_slice();
            match self.resume_script(None) {
                ScriptStep::Yielded if (self.state().clock)() >= until_ns => {
                    break self.stop("ERR FUNCTION LOAD timeout");
                }
                ScriptStep::Yielded => {}
                step => break Some(step),
            }
        };
        let message = match step {
            Some(ScriptStep::Done) => {
                let functions = self.lua().named_registry_value(TRANSFER);
                match functions.and_then(|functions| registered_functions(&functions)) {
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

/// Pushes `KEYS` or `ARGV`.
fn push_array(stack: &LuaStack, items: Args<'_>) {
    stack.push_table(c_int::try_from(items.len()).unwrap_or(0), 0);
    for (index, item) in (1..).zip(items) {
        stack.push_text(item);
        stack.set_element(-2, index);
    }
}

fn compile(
    lua: &Lua,
    state: &EngineState,
    source: &[u8],
    name: &str,
) -> Result<Function, EngineError> {
    // The `#!` line is left empty, so that the line numbers stay the same.
    let code_start = if source.starts_with(b"#!") {
        source.iter().position(|byte| *byte == b'\n')
    } else {
        Some(0)
    };
    let source = code_start.map_or(&[][..], |code_start| &source[code_start..]);
    let chunk = lua.load(source).set_name(name).set_mode(ChunkMode::Text);
    // The limit also prevents the lexer's 32-bit lengths from overflowing.
    let compiled = state.heap.with_limit(MEMORY_BYTES_MAX, || chunk.into_function());
    compiled.map_err(|error| match error {
        Error::SyntaxError { message, .. } => EngineError::Syntax(message),
        error => EngineError::Interpreter(error.to_string()),
    })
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
    list.compact_sort_by(|one, other| one.name.cmp(&other.name));
    Ok(list)
}

/// The coroutine's body: runs one script after another on a stack that can be suspended.
fn fiber_main(
    mut runner: TaskRunner,
    yielder: &Yielder<ResumeInput, ScriptStep>,
    first: ResumeInput,
) {
    // SAFETY: the interpreter outlives the coroutine, and this stack only leads to the state.
    let (lua, stack) = (&runner.lua.clone(), unsafe { runner.thread.stack() });
    let state = stack.engine();
    // `false`: the error is not counted in the stats yet.
    let stopped = |line: &'static str| errors::error_line(line.as_bytes().to_vec(), false);
    let stop_line = Cell::new(None);
    let suspend_for_call = |args| {
        let is_resp3 = state.is_resp3.get();
        match yielder.suspend(ScriptStep::Call { args, is_resp3 }) {
            ResumeInput::Reply(reply) => *state.buffers.reply.borrow_mut() = reply,
            ResumeInput::Stop(line) => stop_line.set(Some(line)),
            _ => unreachable!("a call has a reply"),
        }
        !is_resp3 && stop_line.get().is_none()
    };
    let reply = || match stop_line.take() {
        Some(line) => Err(stopped(line)),
        // A connection that is being closed gets no reply.
        None => Ok(match Resp::parse(&state.buffers.reply.borrow()) {
            Ok(Some((reply, _))) => reply,
            _ => Resp::Error(b"ERR the connection was closed".to_vec()),
        }),
    };
    // If the functions cannot be allocated, the coroutine ends, and every script fails.
    let _ended = lua.scope(|scope| {
        // If a call names no command, its error belongs to the script and not to a command.
        let call_result = scope.create_function(|lua, is_command: bool| match reply()? {
            Resp::Error(line) => Err(errors::error_line(line, is_command)),
            reply => values::read(lua, &reply, state.is_resp3.get()),
        })?;
        let pcall_result = scope.create_function(|lua, is_command: bool| {
            let reply = reply()?;
            let value = values::read(lua, &reply, state.is_resp3.get())?;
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
        let calls = CallBridge { buffers: &state.buffers, suspend_for_call: &suspend_for_call };
        calls.with_call_functions(lua, [call_result, pcall_result], |call, pcall| {
            runner.set_calls.call::<()>((call, pcall))?;
            let mut input = first;
            while let ResumeInput::Begin(task) = input {
                // A script whose stack was full may have ended without reading it.
                stop_line.set(None);
                input = yielder.suspend(runner.run(task));
            }
            Ok(())
        })
    });
}

impl TaskRunner {
    /// Runs one task to completion. A script or function leaves its result on the stack.
    #[inline(never)]
    fn run(&mut self, task: LuaTask) -> ScriptStep {
        // SAFETY: the engine does not use the stack until the task has ended.
        let stack = &unsafe { self.thread.stack() };
        let state = stack.engine();
        let done = match task {
            LuaTask::Script => {
                let done = self.call(stack, 0);
                for name_at in ARRAY_NAMES_AT {
                    stack.push_copy(name_at);
                    stack.push_nil();
                    stack.set_entry(GLOBALS_AT);
                }
                done
            }
            LuaTask::Function(library, name) => {
                let done = self.functions_of(state, &library).and_then(|functions| {
                    stack.push_element(ffi::LUA_REGISTRYINDEX, functions);
                    // A library could register other functions each time that it is loaded.
                    for field in [name.as_bytes(), b"callback"] {
                        if !stack.is_nil(-1) {
                            stack.push_text(field);
                            stack.look_up(-2);
                            stack.replace(-2);
                        }
                    }
                    stack.insert(-3);
                    self.call(stack, 2)
                });
                if library.shared_engine.is_some() {
                    self.collect_garbage(state);
                }
                done
            }
            LuaTask::Library(source) => self.load(state, &source).and_then(|functions| {
                let stored = self.lua.set_named_registry_value(TRANSFER, functions);
                stored.map_err(|error| self.failure(error))
            }),
        };
        state.free_large_buffers();
        done.err().unwrap_or(ScriptStep::Done)
    }

    /// Frees much new garbage in an interpreter that cannot be replaced. Lua's own next collection
    /// may lie beyond the memory limit.
    fn collect_garbage(&mut self, state: &EngineState) {
        let used = state.heap.used_bytes();
        self.live_bytes = self.live_bytes.min(used);
        if used - self.live_bytes > LARGE_ENGINE_BYTES && self.lua.gc_collect().is_ok() {
            self.live_bytes = state.heap.used_bytes();
        }
    }

    /// Calls the function below its arguments, within the memory limit.
    fn call(&self, stack: &LuaStack, args: c_int) -> Result<(), ScriptStep> {
        let call = || stack.protected_call(args, 1, HANDLER_AT);
        if stack.engine().heap.with_limit(MEMORY_BYTES_MAX, call) {
            return Ok(());
        }
        stack.set_field(ffi::LUA_REGISTRYINDEX, TRANSFER_C);
        let error = self.lua.named_registry_value(TRANSFER).unwrap_or(Value::Nil);
        stack.push_boolean(false);
        stack.set_field(ffi::LUA_REGISTRYINDEX, TRANSFER_C);
        Err(errors::to_failure(&error))
    }

    /// The index of a library's function table in the registry. Loads this version if needed.
    fn functions_of(
        &mut self,
        state: &EngineState,
        library: &Arc<FunctionLibrary>,
    ) -> Result<c_int, ScriptStep> {
        if let Some((loaded, functions)) = self.loaded.get(&library.name)
            && std::ptr::eq(loaded.as_ptr(), Arc::as_ptr(library))
        {
            return Ok(functions.id());
        }
        let functions = self.lua.create_registry_value(self.load(state, &library.source)?);
        let functions = functions.map_err(|error| self.failure(error))?;
        let index = functions.id();
        self.loaded.insert(library.name.clone(), (Arc::downgrade(library), functions));
        Ok(index)
    }

    /// Runs the source of a library, and returns its functions by name.
    fn load(&self, state: &EngineState, source: &[u8]) -> Result<Table, ScriptStep> {
        let function = compile(&self.lua, state, source, "@user_function").map_err(Error::runtime);
        let call = || function.and_then(|function| self.load_library.call(function));
        match state.heap.with_limit(MEMORY_BYTES_MAX, call) {
            Ok((true, Value::Table(functions))) => Ok(functions),
            Ok((_, error)) => Err(errors::to_failure(&error)),
            Err(error) => Err(self.failure(error)),
        }
    }

    fn failure(&self, error: Error) -> ScriptStep {
        errors::to_failure(&errors::to_error_table(&self.lua, Value::Error(Box::new(error)), None))
    }
}
