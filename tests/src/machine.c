// Gives a process that preloads this a boot ID, a disk and links of its own. See machine.rs.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

// failing_call.c may come next, which must see the server's calls, but not those that copy files.
#define NEXT(name) ({ static typeof(&name) next; next ?: (next = dlsym(RTLD_NEXT, #name)); })
#define RAW(name, ...) syscall(SYS_##name, __VA_ARGS__)

static pthread_mutex_t copying = PTHREAD_MUTEX_INITIALIZER;

int open64(const char *path, int flags, ...) __attribute__((alias("open_file")));
static int open_file(const char *path, int flags, mode_t mode) {
    if (!strcmp(path, "/proc/sys/kernel/random/boot_id")) path = getenv("MACHINE_BOOT_ID");
    return NEXT(open64)(path, flags, mode);
}

// Copies the data of a range. Holes stay holes.
static void copy_range(int from, int to, off_t at, off_t end) {
    static char buffer[1 << 16];
    while (at < end && (at = lseek(from, at, SEEK_DATA)) >= 0 && at < end) {
        long len = RAW(pread64, from, buffer, end - at < sizeof buffer ? end - at : sizeof buffer, at);
        if (len <= 0 || RAW(pwrite64, to, buffer, len, at) != len) return;
        at += len;
    }
}

// Records a range of a file as synced, or with a negative length the whole file.
static void record_sync(int fd, off_t start, off_t len) {
    const char *folder = getenv("MACHINE_SYNCED");
    struct statx file;
    if (!folder || RAW(statx, fd, "", AT_EMPTY_PATH, STATX_ALL, &file) || !S_ISREG(file.stx_mode)) return;
    char link[32], copy[1024], partial[1024];
    sprintf(link, "/proc/self/fd/%d", fd);
    snprintf(copy, sizeof copy, "%s/%llu-%u", folder, file.stx_ino, file.stx_btime.tv_nsec);
    snprintf(partial, sizeof partial, "%s/partial", folder);
    pthread_mutex_lock(&copying);
    int from = RAW(openat, AT_FDCWD, link, O_RDONLY | O_CLOEXEC);
    int flags = O_WRONLY | O_CREAT | O_CLOEXEC | (len < 0 ? O_TRUNC : 0);
    int to = RAW(openat, AT_FDCWD, len < 0 ? partial : copy, flags, 0600);
    if (from < 0 || to < 0) abort();
    off_t size = lseek(from, 0, SEEK_END);
    copy_range(from, to, start, len < 0 ? size : start + len);
    // A synced write also makes the file's size durable.
    RAW(ftruncate, to, size);
    if (len < 0) RAW(renameat2, AT_FDCWD, partial, AT_FDCWD, copy, 0);
    close(from);
    close(to);
    pthread_mutex_unlock(&copying);
}

int fsync(int fd) {
    int result = NEXT(fsync)(fd);
    if (result == 0) record_sync(fd, 0, -1);
    return result;
}

int fdatasync(int fd) { return fsync(fd); }

ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t start, int flags) {
    ssize_t len = NEXT(pwritev2)(fd, parts, count, start, flags);
    if (len > 0 && flags & RWF_DSYNC) record_sync(fd, start, len);
    return len;
}

// MACHINE_PORTS has pairs of ports. A connection to the first goes to the second instead.
int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t len) {
    const char *ports = getenv("MACHINE_PORTS");
    struct sockaddr_in target;
    if (ports && address.__sockaddr__->sa_family == AF_INET) {
        target = *address.__sockaddr_in__;
        for (int from, to, used; sscanf(ports, "%d %d%n", &from, &to, &used) == 2; ports += used)
            if (from == ntohs(address.__sockaddr_in__->sin_port)) target.sin_port = htons(to);
        address.__sockaddr_in__ = &target;
    }
    return NEXT(connect)(fd, address, len);
}
