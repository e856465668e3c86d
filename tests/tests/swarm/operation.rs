//! What a client asks for atomically: its requests, and the comparable form of its replies.

use std::{fmt, sync::LazyLock, time::Instant};

use eagle_node::table::{self, FoundCommand};
use eagle_resp::{OwnedArgs, RespValue, encode_into};
use eagle_shard::spec::{CommandFlags, CommandSpec};

use crate::oracle::replies;

/// The words of a request.
pub(crate) type CommandWords = Vec<Vec<u8>>;

/// Microseconds since the test began. All threads use it to order their events.
pub(crate) fn now() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}

/// Splits a line at its spaces.
pub(crate) fn words(line: &str) -> CommandWords {
    line.split(' ').map(Vec::from).collect()
}

/// The bytes of these requests.
pub(crate) fn encode_all(requests: &[CommandWords]) -> Vec<u8> {
    let mut bytes = Vec::new();
    requests.iter().for_each(|args| encode_into(&mut bytes, args.iter().map(Vec::as_slice)));
    bytes
}

/// Lua for whether a reply refuses its command. A script then ends, so that it never runs in part.
const IS_REFUSAL: &str = "local function refused(r) return type(r) == 'table' and r.err \
    and (r.err:find('^ERR Script att') \
    or not r.err:find('^ERR [^A]') and not r.err:find('^WRONGTYPE')) end";

/// Lua that runs the commands in `args`, each after its number of words.
const INTERPRETER: &str = "local r, at = {}, 2 while args[at] do \
    r[#r + 1] = redis.pcall(unpack(args, at + 1, at + args[at])) at = at + args[at] + 1 \
    if refused(r[#r]) then return r end for i = 1, args[1] do end end";

/// The source of a cell's library. Its function adds its version to the replies. Without a
/// version, it only reads its first key, and so needs fewer locks.
pub(crate) fn library(name: &str, version: Option<u32>) -> String {
    let body = match version {
        Some(version) => format!("{IS_REFUSAL} {INTERPRETER} r[#r + 1] = {version} return r"),
        None => "redis.pcall('TYPE', keys[1]) return 0".into(),
    };
    format!("#!lua name={name}\nredis.register_function('{name}', function(keys, args) {body} end)")
}

#[derive(Clone, Debug)]
pub(crate) struct CellCommand {
    pub spec: &'static CommandSpec,
    pub args: CommandWords,
}

impl CellCommand {
    /// `None` if the command table lacks it.
    pub(crate) fn find(args: CommandWords) -> Option<Self> {
        let name: OwnedArgs = args.iter().take(2).map(Vec::as_slice).collect();
        let FoundCommand::Command(row) = table::find(name.as_args()) else { return None };
        Some(Self { spec: row.spec, args })
    }

    pub(crate) fn parse(line: &str) -> Self {
        Self::find(words(line)).unwrap_or_else(|| panic!("no such command: {line}"))
    }

    /// The positions of its keys.
    pub(crate) fn key_indices(&self) -> Vec<usize> {
        let args: OwnedArgs = self.args.iter().map(Vec::as_slice).collect();
        let is_whole = self.spec.accepts_argc(self.args.len());
        if is_whole { self.spec.key_indices(args.as_args()).collect() } else { Vec::new() }
    }

    pub(crate) fn has_word(&self, word: &str) -> bool {
        self.args.iter().any(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
    }
}

/// How the commands of an operation are sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestForm {
    /// One command by itself.
    Plain,
    Exec,
    /// `WATCH` of the first command's key, that command, and `EXEC` of the others. Unless that is
    /// aborted, all of them are atomic.
    Watched,
    /// A script whose source shows its keys.
    Script,
    /// A script that takes its commands as arguments, and so locks all keys.
    OpaqueScript,
    /// The function with this name.
    Function(String),
}

#[derive(Clone, Debug)]
pub(crate) struct CellOperation {
    /// `None` if it affects all cells.
    pub cell: Option<usize>,
    /// The database that it selects first.
    pub db: Option<u8>,
    pub form: RequestForm,
    pub commands: Vec<CellCommand>,
    /// The iterations of a script's loop between its commands.
    pub delay: u32,
    /// How many of its keys a script declares at most.
    pub declared_keys: usize,
    pub is_read: bool,
    /// Together with the reads just before it, it reads all state of its cell.
    pub ends_audit: bool,
    /// It removes what has expired before a round. The events of that are not defined.
    pub removes_expired: bool,
}

impl CellOperation {
    pub(crate) fn new(cell: Option<usize>, form: RequestForm, commands: Vec<CellCommand>) -> Self {
        let is_read = commands.iter().all(|it| it.spec.flags.contains(CommandFlags::READONLY));
        let (db, delay, ends_audit, removes_expired) = Default::default();
        let declared_keys = usize::MAX;
        Self {
            cell,
            db,
            form,
            commands,
            delay,
            declared_keys,
            is_read,
            ends_audit,
            removes_expired,
        }
    }

    pub(crate) fn may_block(&self) -> bool {
        self.form == RequestForm::Plain
            && self.commands[0].spec.flags.contains(CommandFlags::BLOCKING)
    }

    pub(crate) fn blocks_forever(&self) -> bool {
        let has_block_zero = self.commands[0].args.windows(2).any(|it| it == words("BLOCK 0"));
        self.may_block() && (has_block_zero || self.commands[0].has_word("0.000"))
    }

    /// The same for a server that has no other clients.
    pub(crate) fn for_model(&self) -> Self {
        let is_exec = self.may_block() || self.form == RequestForm::Watched;
        Self {
            form: if is_exec { RequestForm::Exec } else { self.form.clone() },
            delay: 0,
            ..self.clone()
        }
    }

    /// Only its writes, without Lua, if its result shows that all commands have succeeded.
    pub(crate) fn for_replay(&self, result: Option<&RespValue>) -> Self {
        let mut commands = self.commands.clone();
        commands
            .retain(|it| self.removes_expired || !it.spec.flags.contains(CommandFlags::READONLY));
        let is_error = |reply: &RespValue| matches!(reply, RespValue::Error(_));
        match result {
            Some(RespValue::Array(replies))
                if self.form != RequestForm::Plain
                    && !commands.is_empty()
                    && !replies.iter().any(is_error) =>
            {
                Self { form: RequestForm::Exec, commands, ..self.clone() }
            }
            _ => self.for_model(),
        }
    }

    /// The same with other commands. A function becomes a script, which reports no version.
    pub(crate) fn with_commands(self, commands: Vec<CellCommand>) -> Self {
        let form = if let RequestForm::Function(_) = self.form {
            RequestForm::OpaqueScript
        } else {
            self.form
        };
        Self { form, commands, ..self }
    }

    pub(crate) fn requests(&self) -> Vec<CommandWords> {
        let mut requests = Vec::from_iter(self.db.map(|db| words(&format!("SELECT {db}"))));
        let mut commands = self.commands.iter().map(|command| command.args.clone());
        match &self.form {
            RequestForm::Plain => requests.extend(commands),
            RequestForm::Exec | RequestForm::Watched => {
                if self.form == RequestForm::Watched {
                    requests.push(vec!["WATCH".into(), self.commands[0].args[1].clone()]);
                    requests.extend(commands.next());
                }
                requests.push(words("MULTI"));
                requests.extend(commands);
                requests.push(words("EXEC"));
            }
            RequestForm::Script => requests.push(self.script()),
            RequestForm::OpaqueScript => {
                let source = format!("{IS_REFUSAL} local args = ARGV {INTERPRETER} return r");
                requests.push(self.interpreted("EVAL", &source));
            }
            RequestForm::Function(name) => requests.push(self.interpreted("FCALL", name)),
        }
        requests
    }

    fn keys(&self) -> CommandWords {
        let keys = self.commands.iter().flat_map(|command| {
            command.key_indices().into_iter().map(|index| command.args[index].clone())
        });
        keys.take(self.declared_keys).collect()
    }

    fn script(&self) -> CommandWords {
        let (keys, mut argv) = (self.keys(), CommandWords::new());
        let mut source = format!("{IS_REFUSAL} local r = {{}}");
        for (nth, command) in (1..).zip(&self.commands) {
            source += &format!(" r[{nth}] = redis.pcall('{}'", command.args[0].escape_ascii());
            for arg in &command.args[1..] {
                if let Some(index) = keys.iter().position(|key| key == arg) {
                    source += &format!(", KEYS[{}]", index + 1);
                } else {
                    argv.push(arg.clone());
                    source += &format!(", ARGV[{}]", argv.len());
                }
            }
            source += &format!(") if refused(r[{nth}]) then return r end");
            source += &format!(" for i = 1, {} do end", self.delay);
        }
        let name = if self.is_read && keys.len() % 2 == 0 { "EVAL_RO" } else { "EVAL" };
        let head = [name.to_owned(), source + " return r", keys.len().to_string()];
        head.map(Vec::from).into_iter().chain(keys).chain(argv).collect()
    }

    fn interpreted(&self, name: &str, script: &str) -> CommandWords {
        let keys = self.keys();
        let mut request = vec![name.into(), script.into(), keys.len().to_string().into()];
        request.extend(keys);
        request.push(self.delay.to_string().into());
        for command in &self.commands {
            request.push(command.args.len().to_string().into());
            request.extend(command.args.iter().cloned());
        }
        request
    }

    /// Combines the replies to its requests: an array with one for each command, a null if `EXEC`
    /// was aborted, or the error of the whole operation.
    pub(crate) fn result(&self, mut replies: Vec<RespValue>) -> RespValue {
        let first = usize::from(self.db.is_some());
        // EXECABORT does not say why. A refused WATCH makes the first command a separate one.
        let refusal = replies.iter().find(|reply| replies::refusal(reply).is_some()).cloned();
        match (&self.form, replies.pop().expect("an operation has a request")) {
            (RequestForm::Plain, reply) => RespValue::Array(vec![reply]),
            (RequestForm::Watched, RespValue::Array(rest)) => {
                let read =
                    if refusal.is_some() { replies::UNJUDGED } else { replies.remove(first + 1) };
                RespValue::Array([vec![read], rest].concat())
            }
            (_, RespValue::Error(line)) => refusal.unwrap_or(RespValue::Error(line)),
            (_, reply) => reply,
        }
    }
}

impl fmt::Display for CellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<_> = self.args.iter().take(24).map(|arg| replies::show_bytes(arg)).collect();
        write!(f, "{}{}", shown.join(" "), if self.args.len() > 24 { " ..." } else { "" })
    }
}

impl fmt::Display for CellOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.form)?;
        self.db.map_or(Ok(()), |db| write!(f, " in {db}"))?;
        self.commands.iter().try_for_each(|command| write!(f, " | {command}"))
    }
}
