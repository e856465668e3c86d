// Makes all file systems lack what network shares, FUSE and ramfs may lack: shared mappings, the
// sync of a directory, chmod, hard links and a size.

#define _GNU_SOURCE
#include <errno.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fail(int code) {
    errno = code;
    return -1;
}

static int has_type(int fd, mode_t type) {
    struct stat file;
    return fstat(fd, &file) == 0 && (file.st_mode & S_IFMT) == type;
}

void *mmap(void *start, size_t len, int access, int flags, int fd, off_t offset) {
    if (flags & MAP_SHARED && has_type(fd, S_IFREG)) {
        errno = flags & MAP_SYNC ? EOPNOTSUPP : ENODEV;
        return MAP_FAILED;
    }
    return (void *)syscall(SYS_mmap, start, len, access, flags, fd, offset);
}
void *mmap64(void *, size_t, int, int, int, off_t) __attribute__((alias("mmap")));

int fsync(int fd) { return has_type(fd, S_IFDIR) ? fail(EINVAL) : syscall(SYS_fsync, fd); }
int fdatasync(int fd) { return fsync(fd); }
int fchmod(int fd, mode_t mode) { return fail(EPERM); }
int linkat(int dir, const char *from, int to_dir, const char *to, int flags) { return fail(EPERM); }

int fstatfs(int fd, struct statfs *stats) {
    int result = syscall(SYS_fstatfs, fd, stats);
    stats->f_blocks = stats->f_bfree = stats->f_bavail = 0;
    return result;
}
