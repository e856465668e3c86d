//! The SIGBUS handler. The signal means that a page of a mapped file is inaccessible, because its
//! block is bad or the file was truncated. The handler reports the file and offset, then lets the
//! signal kill the process.
//!
//! Nothing else can be done, because the faulting read has no value to continue with. The next
//! start reports the lost data as corruption.
//!
//! The handler looks the address up in `/proc/self/maps`, so mappings need not be registered, and
//! pools (the shards' log files) are identified even while they are being opened. Invariant: the
//! handler only calls async-signal-safe functions (open, read, write; signal-safety(7)), allocates
//! nothing and takes no lock.

use std::{
    io,
    mem::MaybeUninit,
    ptr::{self, null_mut},
};

/// The longest line of the maps file: a path and less than a hundred bytes before it.
const LINE_MAX: usize = libc::PATH_MAX as usize + 128;
/// The longest message.
const TEXT_MAX: usize = LINE_MAX + 256;

/// Installs the handler, for all threads.
///
/// # Errors
/// The system call failed.
pub(crate) fn install_handler() -> io::Result<()> {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // Not on the alternate stack, which is small: a stack overflow never raises this signal.
    // SAFETY: a zeroed sigaction is valid, with no handler or flags. The handler has the type that
    // SA_SIGINFO requires. SA_RESETHAND restores the signal's default action.
    let result = unsafe {
        let action = action.assume_init_mut();
        libc::sigemptyset(&raw mut action.sa_mask);
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESETHAND;
        action.sa_sigaction = on_sigbus as *const () as usize;
        libc::sigaction(libc::SIGBUS, ptr::from_ref(action), null_mut())
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

extern "C" fn on_sigbus(
    _signal: libc::c_int,
    info: *const libc::siginfo_t,
    _context: *mut libc::c_void,
) {
    // SAFETY: the kernel passes a siginfo, and for SIGBUS it has an address.
    let address = unsafe { (*info).si_addr() } as u64;
    let mut text = StackMessage::new();
    let mut line = [0; LINE_MAX];
    match find_mapping(address, &mut line) {
        Some((byte, path)) => {
            text.add(b"EagleDB ends (SIGBUS): byte 0x");
            text.add_hex(byte);
            text.add(b" of '");
            text.add(path);
            text.add(
                b"' can be neither read nor written: a bad block, or the file was cut short. \
                      The next start tells what is damaged.\n",
            );
        }
        None => {
            text.add(b"EagleDB ends (SIGBUS): address 0x");
            text.add_hex(address);
            text.add(b", of no mapped file.\n");
        }
    }
    // SAFETY: the bytes are initialised stack memory. A failed write is ignored.
    let _written =
        unsafe { libc::write(libc::STDERR_FILENO, text.bytes.as_ptr().cast(), text.len) };
    // Retrying the access would also raise it, but the signal may have been sent by a process.
    // SAFETY: no memory is passed. The signal kills the process when this handler returns.
    unsafe { libc::raise(libc::SIGBUS) };
}

/// A message on the stack, truncated if it gets too long.
struct StackMessage {
    bytes: [u8; TEXT_MAX],
    len: usize,
}

impl StackMessage {
    const fn new() -> Self {
        Self { bytes: [0; TEXT_MAX], len: 0 }
    }

    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if let Some(slot) = self.bytes.get_mut(self.len) {
                *slot = *byte;
                self.len += 1;
            }
        }
    }

    fn add_hex(&mut self, number: u64) {
        let digits = (64 - number.leading_zeros()).div_ceil(4).max(1);
        for nth in (0..digits).rev() {
            let digit = (number >> (4 * nth) & 15) as usize;
            self.add(&b"0123456789abcdef"[digit..=digit]);
        }
    }
}

/// The file offset and the path that are mapped at an address of this process.
fn find_mapping(address: u64, line: &mut [u8; LINE_MAX]) -> Option<(u64, &[u8])> {
    // SAFETY: the path is a constant, NUL-terminated string.
    let maps_fd =
        unsafe { libc::open(c"/proc/self/maps".as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC) };
    let (mut chunk, mut len) = ([0_u8; 4096], 0);
    loop {
        // SAFETY: the length matches the buffer. An invalid descriptor just causes an error.
        let read = unsafe { libc::read(maps_fd, chunk.as_mut_ptr().cast(), chunk.len()) };
        let read = usize::try_from(read).ok().filter(|read| *read > 0)?;
        for byte in &chunk[..read] {
            if *byte != b'\n' {
                if let Some(slot) = line.get_mut(len) {
                    *slot = *byte;
                    len += 1;
                }
                continue;
            }
            if parse_mapping(address, &line[..len]).is_some() {
                return parse_mapping(address, &line[..len]);
            }
            len = 0;
        }
    }
}

/// The file offset and path at the address, if this line of the maps file covers it: `start-end
/// perms offset device inode path`.
fn parse_mapping(address: u64, line: &[u8]) -> Option<(u64, &[u8])> {
    let mut fields = line.splitn(6, |byte| *byte == b' ');
    let mut bounds = fields.next()?.split(|byte| *byte == b'-');
    let (start, end) = (parse_hex(bounds.next()?)?, parse_hex(bounds.next()?)?);
    let offset = parse_hex(fields.nth(1)?)?;
    let path = fields.nth(2)?.trim_ascii_start();
    ((start..end).contains(&address) && path.starts_with(b"/"))
        .then(|| (address - start + offset, path))
}

fn parse_hex(digits: &[u8]) -> Option<u64> {
    let digit = |byte: &u8| (*byte as char).to_digit(16).map(u64::from);
    digits.iter().try_fold(0_u64, |number, byte| Some(number << 4 | digit(byte)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_found_in_the_memory_map() {
        // By its line, with the file offset and any path. Not in anonymous memory, and not past the
        // end.
        let line = b"7f00a000-7f00c000 rw-p 00003000 fe:00 1234567                  /data/my \
                    pools/shard-00.pool";
        let path: &[u8] = b"/data/my pools/shard-00.pool";
        assert_eq!(parse_mapping(0x7f00_b010, line), Some((0x4010, path)));
        assert_eq!(
            (parse_mapping(0x7f00_c000, line), parse_mapping(0x7f00_9fff, line)),
            (None, None)
        );
        assert_eq!(parse_mapping(0x7f00_b010, b"7f00a000-7f00c000 rw-p 00000000 00:00 0 "), None);
        let mut line = [0; LINE_MAX];
        let (_, path) = find_mapping(on_sigbus as *const () as u64, &mut line)
            .expect("this program is a mapped file");
        assert_eq!(path, std::env::current_exe().expect("it runs").as_os_str().as_encoded_bytes());
    }

    #[test]
    fn numbers_are_written_in_hexadecimal() {
        // Without leading zeros, except for zero. What does not fit is dropped.
        let mut text = StackMessage::new();
        for number in [0, 0x10, u64::MAX] {
            text.add_hex(number);
            text.add(b" ");
        }
        assert_eq!(&text.bytes[..text.len], b"0 10 ffffffffffffffff ");
        text.add(&[b'x'; 2 * TEXT_MAX]);
        assert_eq!(text.len, TEXT_MAX);
    }
}
