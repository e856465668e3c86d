// Lists the system calls of a process that preloads this, and fails one. See failing_call.rs.
#define _GNU_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/io_uring.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>

// The file that this process shares with the test.
static struct {
    int is_armed, countdown, kills, has_fired;
    unsigned used;
    char target[236], calls[1 << 20];
} *plan;
static const char *folder;
static int store_port;

typedef long (*function)(long, long, long, long, long, long, long);
#define NEXT(name) ({ static function next; next ?: (next = (function)dlsym(RTLD_NEXT, #name)); })

static void *map_shared(long fd, long len, long offset) {
    return (void *)NEXT(syscall)(SYS_mmap, 0, len, PROT_READ | PROT_WRITE, MAP_SHARED, fd, offset);
}

__attribute__((constructor)) static void open_plan(void) {
    folder = getenv("FAILING_CALL_FOLDER");
    store_port = atoi(getenv("FAILING_CALL_PORT") ?: "0");
    plan = map_shared(open(getenv("FAILING_CALL_PLAN"), O_RDWR | O_CLOEXEC), sizeof *plan, 0);
}

static int is_armed(void) { return plan && __atomic_load_n(&plan->is_armed, __ATOMIC_ACQUIRE); }

// Records a call, and returns whether it fails. Words that differ between runs become '#'.
static int fails(const char *verb, const char *name, int error) {
    if (!is_armed()) return 0;
    char call[sizeof plan->target];
    size_t len = sprintf(call, "%s ", verb);
    for (size_t word; *name; name += word) {
        for (word = 1; isalnum(*name) && isalnum(name[word]);) word++;
        if (len + word >= sizeof call) break;
        int is_random = (word > 2 && strspn(name, "0123456789abcdef") == word) ||
                        (len > 8 && !memcmp(call + len - 8, "restore-", 8));
        len += sprintf(call + len, "%.*s", (int)word, is_random ? "#" : name);
    }
    size_t at = __atomic_fetch_add(&plan->used, len + 1, __ATOMIC_SEQ_CST);
    if (at + len < sizeof plan->calls) strcpy(plan->calls + at, call);
    size_t compared = strcspn(plan->target, "*");
    if (strncmp(call, plan->target, compared + !plan->target[compared])) return 0;
    if (__atomic_sub_fetch(&plan->countdown, 1, __ATOMIC_SEQ_CST)) return 0;
    plan->has_fired = 1;
    if (plan->kills) raise(SIGKILL);
    errno = error;
    return 1;
}

// The same for a descriptor, or a path relative to it, if that is in the folder or the store.
static int fails_at(const char *verb, int fd, long path, int error) {
    if (!is_armed()) return 0;
    const char *name = path ? (const char *)path : "";
    char link[32], full[2048] = "";
    int saved = errno;
    sprintf(link, fd == AT_FDCWD ? "/proc/self/cwd" : "/proc/self/fd/%d", fd);
    if (*name != '/') NEXT(syscall)(SYS_readlinkat, AT_FDCWD, (long)link, (long)full, 1000, 0, 0);
    struct sockaddr_in peer = {0};
    if (store_port) getpeername(fd, (struct sockaddr *)&peer, &(socklen_t){sizeof peer});
    errno = saved;
    if (peer.sin_family == AF_INET && ntohs(peer.sin_port) == store_port)
        return fails(verb, "bucket", ECONNRESET);
    sprintf(full + strlen(full), "%s%.1000s", *full && *name ? "/" : "", name);
    size_t len = strlen(folder);
    return !strncmp(full, folder, len) && fails(verb, full[len] ? full + len + 1 : ".", error);
}

// The label avoids a conflict with the function's declaration.
#define DEFINE(name)                                                            \
    long failing_##name(long, long, long, long, long, long, long) __asm__(#name); \
    long failing_##name(long a, long b, long c, long d, long e, long f, long g)
#define INTERCEPT(name, condition, failure) \
    DEFINE(name) { return (condition) ? (failure) : NEXT(name)(a, b, c, d, e, f, g); }
#define ON_PATH(name, verb, error) INTERCEPT(name, fails_at(verb, AT_FDCWD, a, error), -1)
#define ON_FILE(name, verb, error) INTERCEPT(name, fails_at(verb, a, 0, error), -1)
#define NEW_DESCRIPTOR(name) INTERCEPT(name, fails("create", #name, EMFILE), -1)

ON_PATH(open, "open", EMFILE)
ON_PATH(open64, "open", EMFILE)
ON_PATH(mkdir, "mkdir", ENOSPC)
ON_PATH(rename, "rename", EIO)
ON_PATH(unlink, "remove", EIO)
ON_PATH(rmdir, "remove", EIO)
ON_FILE(read, "read", EIO)
ON_FILE(recv, "read", EIO)
ON_FILE(pread, "read", EIO)
ON_FILE(pread64, "read", EIO)
ON_FILE(write, "write", EIO)
ON_FILE(writev, "write", EIO)
ON_FILE(pwrite, "write", EIO)
ON_FILE(pwrite64, "write", EIO)
ON_FILE(pwritev, "write", EIO)
ON_FILE(pwritev2, "write", EIO)
ON_FILE(ftruncate64, "truncate", EIO)
ON_FILE(fallocate, "allocate", ENOSPC)
ON_FILE(flock, "lock", EIO)
NEW_DESCRIPTOR(socket)
NEW_DESCRIPTOR(socketpair)
INTERCEPT(unlinkat, fails_at("remove", a, b, EIO), -1)
INTERCEPT(linkat, fails_at("link", c, d, EIO), -1)
// Without a path, the standard library probes whether the kernel has this call.
INTERCEPT(statx, b && fails_at("stat", a, b, EIO), -1)
INTERCEPT(realpath, fails_at("resolve", AT_FDCWD, a, EIO), 0)
INTERCEPT(opendir, fails_at("open", AT_FDCWD, a, EMFILE), 0)
INTERCEPT(readdir64, !telldir((DIR *)a) && fails_at("list", dirfd((DIR *)a), 0, EIO), 0)
INTERCEPT(mmap, (int)e >= 0 && fails_at("map", e, 0, ENOMEM), -1)
INTERCEPT(mmap64, (int)e >= 0 && fails_at("map", e, 0, ENOMEM), -1)
INTERCEPT(pthread_create, fails("create", "thread", EAGAIN), EAGAIN)
// The page cache outlives these processes, so they need not wait for the disk.
DEFINE(fsync) { return -fails_at("sync", a, 0, EIO); }
DEFINE(fdatasync) { return -fails_at("sync", a, 0, EIO); }

// The submission queues of io_uring, by descriptor. They are mapped at their first use.
enum { RINGS_MAX = 256 };
static struct ring {
    struct io_uring_params params;
    char *queue;
    struct io_uring_sqe *entries;
} rings[RINGS_MAX];

// The kernel fails an entry whose descriptor is invalid, or whose path is too long.
static void inspect_entry(struct io_uring_sqe *entry) {
    static const char long_name[300] = {[0 ... 298] = 'x'};
    static const struct { const char *verb; int has_path; } kinds[256] = {
        [IORING_OP_READ] = {"read"},          [IORING_OP_WRITE] = {"write"},
        [IORING_OP_WRITEV] = {"write"},       [IORING_OP_FSYNC] = {"sync"},
        [IORING_OP_FALLOCATE] = {"allocate"}, [IORING_OP_OPENAT] = {"open", 1},
        [IORING_OP_RENAMEAT] = {"rename", 1}, [IORING_OP_UNLINKAT] = {"remove", 1},
    };
    const char *verb = kinds[entry->opcode].verb;
    long path = kinds[entry->opcode].has_path ? entry->addr : 0;
    if (!verb || !fails_at(verb, entry->fd, path, 0)) return;
    if (path) entry->addr = (long)long_name;
    else entry->fd = -1;
}

static void inspect_queue(int fd) {
    struct ring *ring = &rings[fd];
    struct io_sqring_offsets *at = &ring->params.sq_off;
    unsigned len = ring->params.sq_entries;
    if (!len) return;
    if (!ring->queue) {
        ring->queue = map_shared(fd, at->array + len * sizeof(unsigned), IORING_OFF_SQ_RING);
        ring->entries = map_shared(fd, len * sizeof *ring->entries, IORING_OFF_SQES);
    }
    unsigned tail = *(unsigned *)(ring->queue + at->tail);
    for (unsigned head = *(unsigned *)(ring->queue + at->head); head != tail; head++)
        inspect_entry(&ring->entries[head % len]);
}

DEFINE(syscall) {
    if (a == SYS_io_uring_enter && (unsigned)b < RINGS_MAX && (int)c > 0 && is_armed())
        inspect_queue(b);
    long result = NEXT(syscall)(a, b, c, d, e, f, g);
    if (a == SYS_io_uring_setup && (unsigned long)result < RINGS_MAX)
        rings[result] = (struct ring){.params = *(struct io_uring_params *)c};
    return result;
}
