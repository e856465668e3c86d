//! Finds the file that is mapped at an address. SIGBUS means that a page of such a file is
//! inaccessible, because its block is bad or the file was truncated.
//!
//! The address is looked up in `/proc/self/maps`, so mappings need not be registered, and pools
//! (the shards' log files) are identified even while they are being opened. The lookup runs in a
//! signal handler, so it allocates nothing and takes no lock.

/// The longest line of the maps file: a path and less than a hundred bytes before it.
pub(super) const LINE_MAX: usize = libc::PATH_MAX as usize + 128;

/// The file offset and the path that are mapped at an address of this process.
pub(super) fn find_mapping(address: u64, line: &mut [u8; LINE_MAX]) -> Option<(u64, &[u8])> {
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
        let (_, path) = find_mapping(parse_hex as *const () as u64, &mut line)
            .expect("this program is a mapped file");
        assert_eq!(path, std::env::current_exe().expect("it runs").as_os_str().as_encoded_bytes());
    }
}
