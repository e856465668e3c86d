// Preloaded into a server, to give each of its threads a virtual CPU. See virtual_time.rs.
//
// It replaces the functions of libc that read a clock, sleep, or wake another thread. In each of
// them, a thread that is too far ahead of the others is charged for its CPU time, and waits until
// the driver has advanced the clock by as much. Timeouts never reach the kernel: the driver
// interrupts the call with SIGURG at its virtual deadline.
//
// Until the driver starts the clock, the server runs in real time. All times are nanoseconds.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <linux/io_uring.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000L
#define MILLISECOND 1000000L
#define NEVER INT64_MAX
// How long a sleeping thread takes to wake up.
#define WAKE_UP_NS 10000
// How far a thread may run past the next event. A switch at each call would evict its cache lines.
#define SKEW_NS_MAX 10000
// The cost of sched_yield, beyond that of any system call.
#define YIELD_NS 300
// The completions that the kernel posts in one call on a ring with DEFER_TASKRUN.
#define COMPLETIONS_PER_CALL 20

// shared_clock.rs documents these types. It also defines THREADS_MAX, SERVER_PRIORITY and
// SHARED_CLOCK_BYTES.
enum thread_state { RUNNING, AHEAD, SLEEPING };

struct thread_slot {
    long busy_ns;
    int pid, tid;
    unsigned state;
};

struct shared_clock {
    long now, horizon, step;
    double scale;
    unsigned is_started, last_sender, thread_count;
    long due[THREADS_MAX];
    struct thread_slot threads[THREADS_MAX];
};

_Static_assert(sizeof(struct shared_clock) == SHARED_CLOCK_BYTES, "differs from shared_clock.rs");

// All threads run on one CPU, so they need no memory barriers.
static volatile struct shared_clock *shared;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int cpu_count;
// How far each clock is ahead of CLOCK_MONOTONIC.
static long clock_offsets[CLOCK_BOOTTIME + 1];
// The cost of a minimal system call. Threads are not charged for those that this library adds.
static long syscall_ns;

static __thread __attribute__((tls_model("initial-exec"))) struct {
    volatile struct thread_slot *slot;
    unsigned index;
    // The clocks and the driver's step when the thread last resumed.
    struct {
        long time, real_time, cpu_time, step;
    } resumed;
    // Is added to the next charge.
    long correction_ns;
    // The latest time that the thread has read, which keeps its clock monotonic.
    long latest_time;
    long cpu_time_at_start;
    volatile unsigned *completion_tail;
} self;

struct call {
    long number, args[6];
};

#define CALL(name, ...) ((struct call){SYS_##name, {__VA_ARGS__}})

// Bypasses libc, whose `syscall` is replaced below. Returns an error as its negative number.
static long real_call(struct call call) {
    register long r10 __asm__("r10") = call.args[3];
    register long r8 __asm__("r8") = call.args[4];
    register long r9 __asm__("r9") = call.args[5];
    __asm__ volatile("syscall"
                     : "+a"(call.number)
                     : "D"(call.args[0]), "S"(call.args[1]), "d"(call.args[2]), "r"(r10), "r"(r8),
                       "r"(r9)
                     : "rcx", "r11", "memory");
    return call.number;
}

static long with_errno(long result) {
    if (result >= 0 || result < -4095) return result;
    errno = -result;
    return -1;
}

static long max(long a, long b) { return a > b ? a : b; }

// Saturates at a value to which the current time can still be added.
static long to_ns(const struct timespec *time) {
    return time->tv_sec > NEVER / 2 / SECOND ? NEVER / 2 : time->tv_sec * SECOND + time->tv_nsec;
}

static long real_ns(clockid_t id) {
    struct timespec time;
    real_clock_gettime(id, &time);
    return to_ns(&time);
}

// A signal interrupts a system call only if it has a handler.
static void on_deadline(int signal) { (void)signal; }

// Is also called on first use, because the constructor of another library may run earlier.
__attribute__((constructor)) static void initialize(void) {
    if (shared) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    cpu_count = atoi(getenv("VIRTUAL_CPUS"));
    int file = open(getenv("VIRTUAL_CLOCK"), O_RDWR);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) abort();
    close(file);

    clock_offsets[CLOCK_REALTIME] = real_ns(CLOCK_REALTIME) - real_ns(CLOCK_MONOTONIC);
    clock_offsets[CLOCK_REALTIME_COARSE] = clock_offsets[CLOCK_REALTIME];
    clock_offsets[CLOCK_BOOTTIME] = real_ns(CLOCK_BOOTTIME) - real_ns(CLOCK_MONOTONIC);
    syscall_ns = NEVER;
    for (int round = 0; round < 200; round++) {
        long before = real_ns(CLOCK_THREAD_CPUTIME_ID);
        long elapsed = real_ns(CLOCK_THREAD_CPUTIME_ID) - before;
        if (elapsed < syscall_ns) syscall_ns = elapsed;
    }
    sigaction(SIGURG, &(struct sigaction){.sa_handler = on_deadline}, NULL);
}

// The clock of a thread

static void resume(void) {
    self.resumed.cpu_time = real_ns(CLOCK_THREAD_CPUTIME_ID);
    self.resumed.real_time = real_ns(CLOCK_MONOTONIC);
    self.resumed.time = shared->now;
    self.resumed.step = shared->step;
    self.correction_ns = 0;
}

static void register_thread(void) {
    initialize();
    self.index = __atomic_fetch_add(&shared->thread_count, 1, __ATOMIC_SEQ_CST);
    if (self.index >= THREADS_MAX) abort();
    self.slot = &shared->threads[self.index];
    self.slot->pid = getpid();
    self.slot->tid = gettid();
}

// Whether the clock has started. From its first such call on, the thread runs in virtual time.
static bool enter_virtual_time(void) {
    if (!self.slot) register_thread();
    if (!shared->is_started) return false;
    if (!self.resumed.time) {
        struct sched_param priority = {.sched_priority = SERVER_PRIORITY};
        real_call(CALL(sched_setscheduler, 0, SCHED_FIFO | SCHED_RESET_ON_FORK, (long)&priority));
        resume();
        self.cpu_time_at_start = self.resumed.cpu_time;
    }
    return true;
}

static void set_state(enum thread_state state, long due) {
    self.slot->state = state;
    shared->due[self.index] = due;
}

static void wait_until(long time) {
    set_state(AHEAD, time);
    while (self.slot->state == AHEAD) {
        real_call(CALL(futex, (long)&self.slot->state, FUTEX_WAIT, AHEAD));
    }
    resume();
}

// The driver has a lower priority, so it can only have run while this thread slept.
static bool has_slept(void) { return self.resumed.step != shared->step; }

// Converts the CPU time since the thread resumed into virtual time, and waits for it to pass.
static void charge(void) {
    long used = real_ns(CLOCK_THREAD_CPUTIME_ID) - self.resumed.cpu_time - syscall_ns;
    long cost = max((used + self.correction_ns) * shared->scale, 1);
    self.slot->busy_ns += cost;
    wait_until(max(self.resumed.time + cost, has_slept() ? shared->now + WAKE_UP_NS : 0));
}

// Returns the thread's time, after waiting for the others if it is too far ahead. Between charges,
// real time stands in for CPU time, because reading it takes no system call.
static long synchronize(void) {
    long elapsed = real_ns(CLOCK_MONOTONIC) - self.resumed.real_time + self.correction_ns;
    long time = self.resumed.time + (long)(elapsed * shared->scale);
    if (has_slept() || time > max(shared->horizon, self.resumed.time) + SKEW_NS_MAX) {
        charge();
        time = self.resumed.time;
    }
    self.latest_time = max(self.latest_time, time);
    return self.latest_time;
}

static bool may_send(struct call call) {
    return call.number == SYS_sendto || call.number == SYS_sendmsg || call.number == SYS_writev ||
           (call.number == SYS_io_uring_enter && call.args[1]);
}

// Makes a call that may wake other threads, or sleep. Returns -EINTR at the deadline.
static long virtual_call(struct call call, long deadline) {
    // The driver computed the horizon without the threads that this call wakes.
    shared->horizon = 0;
    synchronize();
    if (deadline != NEVER) set_state(SLEEPING, deadline);
    long result = real_call(call);
    set_state(RUNNING, NEVER);
    if (may_send(call)) shared->last_sender = self.index + 1;
    shared->horizon = 0;
    synchronize();
    return result;
}

static long untimed_call(struct call call) {
    return enter_virtual_time() ? virtual_call(call, NEVER) : real_call(call);
}

// Makes a call whose argument `timeout_arg` is in milliseconds, and which returns 0 on a timeout.
static long polling_call(struct call call, int timeout_arg) {
    long timeout_ms = call.args[timeout_arg];
    if (!enter_virtual_time() || timeout_ms <= 0) return untimed_call(call);
    call.args[timeout_arg] = -1;
    long result = virtual_call(call, synchronize() + timeout_ms * MILLISECOND);
    return result == -EINTR ? 0 : result;
}

// Rust's standard library waits with FUTEX_WAIT_BITSET, and a deadline on the monotonic clock.
static long futex_call(struct call call) {
    bool has_deadline = (call.args[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && call.args[3];
    if (!enter_virtual_time() || !has_deadline) return untimed_call(call);
    long deadline = to_ns((void *)call.args[3]);
    call.args[3] = 0;
    long result = virtual_call(call, deadline);
    return result == -EINTR && shared->now >= deadline ? -ETIMEDOUT : result;
}

// io_uring

// DEFER_TASKRUN makes the kernel do a ring's work within the calls of its thread. Otherwise the
// work would also be done while the thread waits for the clock, where it is not charged.
static long set_up_ring(struct call call) {
    struct io_uring_params *params = (void *)call.args[1];
    if (!(params->flags & IORING_SETUP_SINGLE_ISSUER)) return real_call(call);
    params->flags |= IORING_SETUP_DEFER_TASKRUN;
    long ring = real_call(call);
    if (ring < 0) return ring;
    char *header = mmap(NULL, getpagesize(), PROT_READ, MAP_SHARED, ring, IORING_OFF_CQ_RING);
    if (header == MAP_FAILED) abort();
    self.completion_tail = (unsigned *)(header + params->cq_off.tail);
    return ring;
}

// Posts all pending completions, as a ring without DEFER_TASKRUN would have.
static void post_completions(long ring) {
    if (!self.completion_tail) return;
    unsigned before;
    do {
        before = *self.completion_tail;
        real_call(CALL(io_uring_enter, ring, 0, 0, IORING_ENTER_GETEVENTS));
        self.correction_ns -= syscall_ns;
    } while (*self.completion_tail - before >= COMPLETIONS_PER_CALL);
}

// Submits in a separate call, so that the driver sees the replies before the thread sleeps.
static long submit_and_wait(struct call call) {
    long ring = call.args[0], to_submit = call.args[1], min_complete = call.args[2];
    long flags = call.args[3] & ~IORING_ENTER_EXT_ARG;
    const struct io_uring_getevents_arg *extra = (void *)call.args[4];
    long deadline = extra->ts ? synchronize() + to_ns((void *)extra->ts) : NEVER;
    long submitted = 0;
    if (to_submit) {
        submitted = virtual_call(CALL(io_uring_enter, ring, to_submit), NEVER);
        self.correction_ns -= syscall_ns;
    }
    long result = virtual_call(CALL(io_uring_enter, ring, 0, min_complete, flags), deadline);
    return submitted ? submitted : result;
}

static long enter_ring(struct call call) {
    // The caller passes 32 bits, so the upper half is undefined.
    call.args[1] = (unsigned)call.args[1];
    call.args[3] |= IORING_ENTER_GETEVENTS;
    if (!enter_virtual_time()) return real_call(call);
    bool has_timeout = call.args[3] & IORING_ENTER_EXT_ARG;
    long result = has_timeout ? submit_and_wait(call) : virtual_call(call, NEVER);
    post_completions(call.args[0]);
    return result;
}

// The replaced functions of libc

long syscall(long number, ...) {
    struct call call = {.number = number};
    va_list list;
    va_start(list, number);
    for (int arg = 0; arg < 6; arg++) call.args[arg] = va_arg(list, long);
    va_end(list);
    switch (number) {
    case SYS_io_uring_setup: return with_errno(set_up_ring(call));
    case SYS_io_uring_enter: return with_errno(enter_ring(call));
    case SYS_futex: return with_errno(futex_call(call));
    default: return with_errno(real_call(call));
    }
}

static bool is_virtual_clock(clockid_t id) {
    return id >= 0 && id <= CLOCK_BOOTTIME && id != CLOCK_PROCESS_CPUTIME_ID;
}

int clock_gettime(clockid_t id, struct timespec *out) {
    if (!enter_virtual_time() || !is_virtual_clock(id)) return real_clock_gettime(id, out);
    long time = synchronize() + clock_offsets[id];
    if (id == CLOCK_THREAD_CPUTIME_ID) time = self.cpu_time_at_start + self.slot->busy_ns;
    *out = (struct timespec){time / SECOND, time % SECOND};
    return 0;
}

int clock_nanosleep(clockid_t id, int flags, const struct timespec *time, struct timespec *left) {
    if (!enter_virtual_time() || !is_virtual_clock(id)) {
        return -real_call(CALL(clock_nanosleep, id, flags, (long)time, (long)left));
    }
    charge();
    wait_until(to_ns(time) + (flags & TIMER_ABSTIME ? -clock_offsets[id] : self.resumed.time));
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return with_errno(-clock_nanosleep(CLOCK_MONOTONIC, 0, time, left));
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    (void)pid;
    initialize();
    memset(set, 0, size);
    for (int cpu = 0; cpu < cpu_count; cpu++) CPU_SET_S(cpu, size, set);
    return 0;
}

// A thread with its own CPU has no other to yield to, so it only pays for the call.
int sched_yield(void) {
    if (!enter_virtual_time()) return real_call(CALL(sched_yield, 0));
    self.correction_ns += syscall_ns + YIELD_NS;
    synchronize();
    return 0;
}

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    return with_errno(polling_call(CALL(poll, (long)fds, count, timeout_ms), 2));
}

int epoll_wait(int fd, struct epoll_event *events, int count, int timeout_ms) {
    return with_errno(polling_call(CALL(epoll_wait, fd, (long)events, count, timeout_ms), 3));
}

ssize_t read(int fd, void *bytes, size_t len) {
    return with_errno(untimed_call(CALL(read, fd, (long)bytes, len)));
}

ssize_t recv(int fd, void *bytes, size_t len, int flags) {
    return with_errno(untimed_call(CALL(recvfrom, fd, (long)bytes, len, flags)));
}

ssize_t write(int fd, const void *bytes, size_t len) {
    return with_errno(untimed_call(CALL(write, fd, (long)bytes, len)));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return with_errno(untimed_call(CALL(writev, fd, (long)parts, count)));
}

ssize_t send(int fd, const void *bytes, size_t len, int flags) {
    return with_errno(untimed_call(CALL(sendto, fd, (long)bytes, len, flags)));
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    return with_errno(untimed_call(CALL(sendmsg, fd, (long)message, flags)));
}
