//! The contents of a crash report. It has no client data, so that users can publish it.
//!
//! The safest lines come first. Only the last step, which names the functions, allocates memory.

use std::{
    ffi::{CStr, c_int, c_void},
    fmt,
    fs::File,
    mem,
    panic::PanicHookInfo,
    process,
};

use eagle_shard::call::RunningCommand;
use memchr::memmem;
use memmap2::Mmap;
use smallvec::SmallVec;

use super::{
    mapped_file::{LINE_MAX, find_mapping},
    writer::CrashWriter,
};

/// A stack that has overflowed can have millions of frames.
const FRAMES_MAX: usize = 64;
/// A fault this close to a stack pointer has hit the stack's guard page.
const GUARD_DISTANCE_MAX: usize = 16 << 10;

/// Why the process ends.
#[derive(Clone, Copy)]
pub(super) enum CrashCause<'a> {
    Panic(&'a PanicHookInfo<'a>),
    /// A signal that an instruction has caused.
    Fault {
        signal: c_int,
        name: &'static str,
        address: usize,
    },
    /// A signal from a process. `abort` sends one too.
    Sent {
        name: &'static str,
        sender: libc::pid_t,
    },
}

/// Reports a crash of this thread.
// Inlined, its buffers would be on the small stack of the signal handler.
#[inline(never)]
pub(super) fn write(cause: CrashCause<'_>) {
    let log = CrashWriter::open();
    log.line(format_args!("EagleDB has crashed {cause}"));
    let mut thread = [0_u8; 16];
    // SAFETY: a thread's name has at most 16 bytes, with its NUL.
    unsafe { libc::prctl(libc::PR_GET_NAME, thread.as_mut_ptr()) };
    log.line(format_args!(
        "version={} arch={} pid={} thread={} command={}",
        crate::VERSION,
        std::env::consts::ARCH,
        process::id(),
        CStr::from_bytes_until_nul(&thread).unwrap_or_default().to_bytes().escape_ascii(),
        RunningCommand::name().unwrap_or("none"),
    ));
    let (mut frames, mut is_overflow) = (SmallVec::<_, FRAMES_MAX>::new(), false);
    let visit = |frame: &backtrace::Frame| {
        if let CrashCause::Fault { signal: libc::SIGSEGV, address, .. } = cause {
            is_overflow |= frame.sp().addr().abs_diff(address) < GUARD_DISTANCE_MAX;
        }
        if !frame.ip().is_null() {
            frames.push(frame.ip());
        }
        frames.len() < FRAMES_MAX
    };
    // SAFETY: the unwinder of Linux needs no synchronization.
    unsafe { backtrace::trace_unsynchronized(visit) };
    if is_overflow {
        log.line(format_args!("The stack has overflowed."));
    }
    log.line(format_args!("Stack:{}", CodeAddresses(&frames)));
    if let CrashCause::Panic(panic) = cause
        && let Some(message) = panic.payload().downcast_ref::<String>()
    {
        let kept = constant_prefix(message);
        let rest = if kept == message { "" } else { " [omitted, because it may contain data]" };
        log.line(format_args!("Message: {kept}{rest}"));
    }
    for (number, address) in frames.iter().enumerate() {
        backtrace::resolve(*address, |symbol| {
            match (symbol.name(), symbol.filename().zip(symbol.lineno())) {
                (Some(name), Some((file, line))) => {
                    log.line(format_args!("{number:4}: {name:#} at {}:{line}", file.display()));
                }
                (Some(name), None) => log.line(format_args!("{number:4}: {name:#}")),
                (None, _) => {}
            }
        });
    }
    log.line(format_args!("End of the crash report. Please include all of it in a bug report."));
}

/// The part of a formatted message that is a text of the program itself, and so no client's data:
/// all of it, or what precedes a colon. `expect` appends a colon and the error to its argument.
fn constant_prefix(message: &str) -> &str {
    // SAFETY: the kernel lets nobody write to a running program.
    let program = File::open("/proc/self/exe").and_then(|file| unsafe { Mmap::map(&file) });
    let Ok(program) = program else { return "" };
    let ends = message.match_indices(": ").map(|(end, _)| end).chain([message.len()]);
    let is_constant = |prefix: &&str| memmem::find(&program, prefix.as_bytes()).is_some();
    ends.map(|end| &message[..end]).take_while(is_constant).last().unwrap_or_default()
}

impl fmt::Display for CrashCause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Panic(panic) => {
                f.write_str("(panic): a thread panicked")?;
                if let Some(location) = panic.location() {
                    write!(f, " at {location}")?;
                }
                match panic.payload().downcast_ref::<&'static str>() {
                    Some(literal) => write!(f, ": {literal}"),
                    None => Ok(()),
                }
            }
            Self::Fault { signal, name, address } => {
                let mut line = [0; LINE_MAX];
                if signal == libc::SIGBUS
                    && let Some((byte, path)) = find_mapping(address as u64, &mut line)
                {
                    write!(f, "({name}): byte {byte:#x} of '")?;
                    path.utf8_chunks().try_for_each(|chunk| f.write_str(chunk.valid()))?;
                    return f.write_str(
                        "' can be neither read nor written: a bad block, or the file was cut \
                         short. The next start tells what is damaged.",
                    );
                }
                write!(f, "({name}): a fault at address {address:#x}.")
            }
            Self::Sent { name, sender } if sender.cast_unsigned() == process::id() => {
                write!(f, "({name}): it raised the signal itself. Standard error may say why.")
            }
            Self::Sent { name, sender } => write!(f, "({name}): process {sender} sent the signal."),
        }
    }
}

/// Shows addresses as ` FILE+OFFSET`, which `addr2line` can resolve if the program is stripped.
struct CodeAddresses<'a>(&'a [*mut c_void]);

impl fmt::Display for CodeAddresses<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for address in self.0 {
            // SAFETY: a zeroed Dl_info is valid, dladdr accepts any address, and the path that it
            // sets ends with NUL.
            let (path, base) = unsafe {
                let mut info: libc::Dl_info = mem::zeroed();
                if libc::dladdr(*address, &raw mut info) == 0 || info.dli_fname.is_null() {
                    (c"?", 0)
                } else {
                    (CStr::from_ptr(info.dli_fname), info.dli_fbase.addr())
                }
            };
            let file = path.to_bytes().rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            write!(f, " {}+{:#x}", file.escape_ascii(), address.addr() - base)?;
        }
        Ok(())
    }
}
