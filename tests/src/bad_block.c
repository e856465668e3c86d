// Makes one page of a file a bad block, in a process that preloads this. See bad_block.rs.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

// The file that stands in for the page. It is empty while the block is bad.
static const char *stand_in(void) { return getenv("BAD_BLOCK_FILE"); }

// The offset of the bad page if this range of the file overlaps it, and otherwise -1.
static off_t find_bad_page(int fd, off_t start, size_t len) {
    struct stat file, flag;
    if (fd < 0) return -1;
    off_t page = atoll(getenv("BAD_BLOCK_OFFSET")) / getpagesize() * getpagesize();
    if (start >= page + getpagesize() || start + (off_t)len <= page) return -1;
    if (fstat(fd, &file) || file.st_ino != strtoull(getenv("BAD_BLOCK_INODE"), 0, 10)) return -1;
    return stat(stand_in(), &flag) || flag.st_size > 0 ? -1 : page;
}

static int is_on_disk(int fd) {
    struct stat file;
    return fd >= 0 && getenv("BAD_BLOCK_ON_DISK") && fstat(fd, &file) == 0 &&
           file.st_ino == strtoull(getenv("BAD_BLOCK_INODE"), 0, 10);
}

void *mmap(void *address, size_t len, int access, int flags, int fd, off_t start) {
    // Any other file then counts as persistent memory.
    if (!is_on_disk(fd)) flags &= ~MAP_SYNC;
    char *mapped = (char *)syscall(SYS_mmap, address, len, access, flags, fd, start);
    off_t page = mapped == MAP_FAILED ? -1 : find_bad_page(fd, start, len);
    if (page >= 0) {
        int empty = open(stand_in(), O_RDWR);
        long size = getpagesize();
        syscall(SYS_mmap, mapped + page - start, size, access, MAP_PRIVATE | MAP_FIXED, empty, 0L);
        close(empty);
    }
    return mapped;
}

ssize_t pread(int fd, void *buffer, size_t len, off_t start) {
    if (find_bad_page(fd, start, len) < 0) return syscall(SYS_pread64, fd, buffer, len, start);
    errno = EIO;
    return -1;
}

ssize_t pwrite(int fd, const void *buffer, size_t len, off_t start) {
    off_t page = find_bad_page(fd, start, len);
    int is_whole = start <= page && start + (off_t)len >= page + 4096;
    if (page < 0 || (is_whole && truncate(stand_in(), getpagesize()) == 0))
        return syscall(SYS_pwrite64, fd, buffer, len, start);
    errno = EIO;
    return -1;
}

void *mmap64(void *, size_t, int, int, int, off64_t) __attribute__((alias("mmap")));
ssize_t pread64(int, void *, size_t, off64_t) __attribute__((alias("pread")));
ssize_t pwrite64(int, const void *, size_t, off64_t) __attribute__((alias("pwrite")));
