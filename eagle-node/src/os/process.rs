//! The command line of this process: hides its secrets from `ps`, and runs it again.

pub(crate) mod daemon;

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::{ffi::OsStrExt, fs::FileExt, process::CommandExt},
    path::PathBuf,
    process::Command,
    sync::OnceLock,
};

/// The arguments and the working directory with which the server was started.
static INVOCATION: OnceLock<(Vec<OsString>, Option<PathBuf>)> = OnceLock::new();

/// Saves the command line for [`exec_again`]. Then shows others what `redact` makes of the
/// arguments, whose lengths must stay.
pub(crate) fn save_and_redact_arguments(redact: fn(&mut [Vec<u8>])) -> io::Result<()> {
    /// The position of `arg_end` among the fields after the name (`proc_pid_stat(5)`).
    const ARG_END_FIELD: usize = 46;
    let (arguments, _) =
        INVOCATION.get_or_init(|| (env::args_os().collect(), env::current_dir().ok()));
    let mut words: Vec<_> = arguments.iter().skip(1).map(|word| word.as_bytes().to_vec()).collect();
    let original = words.join(&0);
    redact(&mut words);
    let redacted = words.join(&0);
    if redacted == original {
        return Ok(());
    }
    let stat = fs::read_to_string("/proc/self/stat")?;
    let end = stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(ARG_END_FIELD));
    let start = end.and_then(|end| end.parse::<u64>().ok()?.checked_sub(original.len() as u64 + 1));
    let start = start.ok_or(io::ErrorKind::Unsupported)?;
    let memory = File::options().read(true).write(true).open("/proc/self/mem")?;
    let mut found = vec![0; redacted.len()];
    memory.read_exact_at(&mut found, start)?;
    if found != original {
        return Err(io::ErrorKind::Unsupported.into());
    }
    memory.write_all_at(&redacted, start)
}

/// Replaces this process with a new run of its command line, which keeps its ID. That gets this
/// variable and standard input. Returns only if it fails.
pub(crate) fn exec_again(variable: &str, input: File) -> io::Error {
    let Some(([name, arguments @ ..], dir)) = INVOCATION.get().map(|(all, dir)| (&all[..], dir))
    else {
        return io::ErrorKind::Unsupported.into();
    };
    let program = match env::current_exe() {
        // `ps` shows the name of this path.
        Ok(path) if matches!(path.try_exists(), Ok(true)) => path,
        // An upgrade has replaced the file, and must not take effect by accident.
        Ok(_) => "/proc/self/exe".into(),
        Err(_) => name.into(),
    };
    // If this user may not enter it, no argument can have been relative to it.
    let _ = dir.as_ref().map(env::set_current_dir);
    Command::new(program).arg0(name).args(arguments).env(variable, "1").stdin(input).exec()
}
