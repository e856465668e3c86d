//! Why a script or a function library is rejected before it runs.
//!
//! Each message is the error line of Redis 7.2, without its `ERR` code.

use std::fmt;

use eagle_shard::rdb::PayloadError;

/// Why the `#!` line of a script is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShebangError {
    /// The line does not end.
    Unterminated,
    /// It starts with this token in place of `#!lua`.
    UnknownEngine(String),
    /// It has this option, which is not `flags=`.
    UnknownOption(String),
    /// It declares this flag, which does not exist.
    UnknownFlag(String),
}

impl std::error::Error for ShebangError {}

impl fmt::Display for ShebangError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unterminated => f.write_str("Invalid script shebang"),
            Self::UnknownEngine(engine) => {
                write!(f, "Unexpected engine in script shebang: {engine}")
            }
            Self::UnknownOption(option) => write!(f, "Unknown lua shebang option: {option}"),
            Self::UnknownFlag(flag) => write!(f, "Unexpected flag in script shebang: {flag}"),
        }
    }
}

/// Why the interpreter cannot compile or start a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineError {
    /// The source does not compile. Has Lua's message, with the location.
    Syntax(String),
    /// The interpreter failed in another way, such as at its memory limit. Has its message.
    Interpreter(String),
    /// The interpreter's coroutine has ended for lack of memory.
    OutOfMemory,
}

impl std::error::Error for EngineError {}

impl fmt::Display for EngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(message) | Self::Interpreter(message) => f.write_str(message),
            Self::OutOfMemory => f.write_str("not enough memory"),
        }
    }
}

/// Why a change to the function libraries is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LibraryError {
    /// The source has no `#!` line.
    MissingMetadata,
    /// The `#!` line does not end, is empty, or cannot be split into tokens.
    InvalidMetadata,
    /// The `#!` line has this token, which is not `name=`.
    UnknownMetadata(String),
    /// The `#!` line has no `name=`.
    MissingName,
    /// The `#!` line has `name=` twice.
    RepeatedName,
    /// The name is empty, or has a forbidden character.
    InvalidName,
    /// The `#!` line names this engine in place of `lua`.
    UnknownEngine(String),
    /// The source does not compile.
    Compile(EngineError),
    /// The interpreter cannot start to run the source.
    Start(EngineError),
    /// Running the source failed with this error line.
    Register(String),
    /// The source registers no function.
    NoFunctions,
    /// `FUNCTION LOAD` without `REPLACE` names an existing library.
    LibraryExists(String),
    /// `FUNCTION RESTORE` with `APPEND` names an existing library. Redis words this differently.
    RestoredLibraryExists(String),
    /// Another library has a function of this name.
    FunctionExists(String),
    /// The library to delete does not exist.
    NotFound,
    /// The payload of `FUNCTION RESTORE` is invalid.
    Payload(PayloadError),
}

impl std::error::Error for LibraryError {}

impl fmt::Display for LibraryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingMetadata => f.write_str("Missing library metadata"),
            Self::InvalidMetadata => f.write_str("Invalid library metadata"),
            Self::UnknownMetadata(token) => write!(f, "Invalid metadata value given: {token}"),
            Self::MissingName => f.write_str("Library name was not given"),
            Self::RepeatedName => {
                f.write_str("Invalid metadata value, name argument was given multiple times")
            }
            Self::InvalidName => f.write_str(
                "Library names can only contain letters, numbers, or underscores(_) and must be \
                 at least one character long",
            ),
            Self::UnknownEngine(engine) => write!(f, "Engine '{engine}' not found"),
            Self::Compile(error) => write!(f, "Error compiling function: {error}"),
            Self::Start(error) => write!(f, "{error}"),
            Self::Register(line) => write!(f, "Error registering functions: {line}"),
            Self::NoFunctions => f.write_str("No functions registered"),
            Self::LibraryExists(name) => write!(f, "Library '{name}' already exists"),
            Self::RestoredLibraryExists(name) => write!(f, "Library {name} already exists"),
            Self::FunctionExists(name) => write!(f, "Function {name} already exists"),
            Self::NotFound => f.write_str("Library not found"),
            Self::Payload(PayloadError::Checksum) => {
                f.write_str("DUMP payload version or checksum are wrong")
            }
            Self::Payload(PayloadError::Malformed) => f.write_str("given type is not a function"),
        }
    }
}
