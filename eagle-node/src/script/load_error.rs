//! Why a script or a function library is rejected before it runs.
//!
//! Each message is the error line of Redis 7.2, without its `ERR` code.

use eagle_shard::rdb::PayloadError;

/// Why the `#!` line of a script is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShebangError {
    /// The line does not end.
    #[error("Invalid script shebang")]
    Unterminated,
    /// It starts with this token in place of `#!lua`.
    #[error("Unexpected engine in script shebang: {0}")]
    UnknownEngine(String),
    /// It has this option, which is not `flags=`.
    #[error("Unknown lua shebang option: {0}")]
    UnknownOption(String),
    /// It declares this flag, which does not exist.
    #[error("Unexpected flag in script shebang: {0}")]
    UnknownFlag(String),
}

/// Why the interpreter cannot compile or start a script.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The source does not compile. Has Lua's message, with the location.
    #[error("{0}")]
    Syntax(String),
    /// The interpreter failed in another way, such as at its memory limit. Has its message.
    #[error("{0}")]
    Interpreter(String),
    /// The interpreter's coroutine has ended for lack of memory.
    #[error("not enough memory")]
    OutOfMemory,
}

/// Why a change to the function libraries is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LibraryError {
    /// The source has no `#!` line.
    #[error("Missing library metadata")]
    MissingMetadata,
    /// The `#!` line does not end, is empty, or cannot be split into tokens.
    #[error("Invalid library metadata")]
    InvalidMetadata,
    /// The `#!` line has this token, which is not `name=`.
    #[error("Invalid metadata value given: {0}")]
    UnknownMetadata(String),
    /// The `#!` line has no `name=`.
    #[error("Library name was not given")]
    MissingName,
    /// The `#!` line has `name=` twice.
    #[error("Invalid metadata value, name argument was given multiple times")]
    RepeatedName,
    /// The name is empty, or has a forbidden character.
    #[error(
        "Library names can only contain letters, numbers, or underscores(_) and must be at least \
         one character long"
    )]
    InvalidName,
    /// The `#!` line names this engine in place of `lua`.
    #[error("Engine '{0}' not found")]
    UnknownEngine(String),
    /// The source does not compile.
    #[error("Error compiling function: {0}")]
    Compile(EngineError),
    /// The interpreter cannot start to run the source.
    #[error("{0}")]
    Start(EngineError),
    /// Running the source failed with this error line.
    #[error("Error registering functions: {0}")]
    Register(String),
    /// The source registers no function.
    #[error("No functions registered")]
    NoFunctions,
    /// `FUNCTION LOAD` without `REPLACE` names an existing library.
    #[error("Library '{0}' already exists")]
    LibraryExists(String),
    /// `FUNCTION RESTORE` with `APPEND` names an existing library. Redis words this differently.
    #[error("Library {0} already exists")]
    RestoredLibraryExists(String),
    /// Another library has a function of this name.
    #[error("Function {0} already exists")]
    FunctionExists(String),
    /// The library to delete does not exist.
    #[error("Library not found")]
    NotFound,
    /// The payload of `FUNCTION RESTORE` is invalid.
    #[error(
        "{}",
        match .0 {
            PayloadError::Checksum => "DUMP payload version or checksum are wrong",
            PayloadError::Malformed => "given type is not a function",
        }
    )]
    Payload(PayloadError),
}
