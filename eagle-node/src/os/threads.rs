//! Starts threads, and finds out how many more this process may start.
//!
//! The limits are `RLIMIT_NPROC`, which counts all threads of the user, and `pids.max` of each
//! enclosing cgroup, which a container cannot see. So the only reliable way is to start them.

use std::{
    ffi::c_void,
    io,
    mem::MaybeUninit,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    ptr,
    sync::RwLock,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// The stack size of a probe thread, above the minimum of every architecture.
const STACK_BYTES: usize = 256 << 10;
/// How long to wait until the kernel has released the probe threads.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a thread with the name that `top -H` shows.
pub(crate) fn spawn_named<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // Otherwise each caller would get its own copy of the code that starts a thread.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    thread::Builder::new().name(name.to_owned()).spawn(work)
}

/// Runs blocking work for an async task. Unlike tokio's pool, it does not panic without a thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // The task may have been cancelled.
    spawn_named("blocking", move || drop(sender.send(work())))?;
    receiver.await.map_err(io::Error::other)
}

/// Resolves a host name in that way.
pub(crate) async fn lookup_host((host, port): (&str, u16)) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let target = (host.to_owned(), port);
    Ok(run_blocking(move || target.to_socket_addrs()).await??.collect())
}

/// How many more threads can run at once, up to `wanted`.
pub(crate) fn count_available(wanted: usize) -> usize {
    let gate = RwLock::new(());
    let closed = gate.write();
    // SAFETY: each thread is joined below, before the gate is dropped.
    let threads: Vec<libc::pthread_t> =
        (0..wanted).map_while(|_| unsafe { spawn_waiting(&gate) }).collect();
    drop(closed);
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    for &thread in &threads {
        let mut thread_id = ptr::null_mut();
        // SAFETY: the thread is joinable, and is joined once.
        unsafe { libc::pthread_join(thread, &raw mut thread_id) };
        // A thread still counts for a moment after it was joined.
        while exists(thread_id.addr() as libc::pid_t) && Instant::now() < deadline {
            thread::sleep(Duration::from_micros(50));
        }
    }
    threads.len()
}

/// Starts a thread that waits at a gate and returns its ID. Unlike a thread of the standard
/// library it allocates nothing, for which glibc would reserve an arena of 64 MiB.
///
/// # Safety
/// The gate must outlive the thread.
unsafe fn spawn_waiting(gate: &RwLock<()>) -> Option<libc::pthread_t> {
    extern "C" fn wait(gate: *mut c_void) -> *mut c_void {
        // SAFETY: it points to the gate, which outlives this thread.
        drop(unsafe { &*gate.cast::<RwLock<()>>() }.read());
        ptr::without_provenance_mut(current_id() as usize)
    }
    let (mut attributes, mut thread) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    let gate = ptr::from_ref(gate).cast_mut().cast();
    // SAFETY: the attributes are initialized before they are used, and the thread on success.
    unsafe {
        libc::pthread_attr_init(attributes.as_mut_ptr());
        libc::pthread_attr_setstacksize(attributes.as_mut_ptr(), STACK_BYTES);
        let result = libc::pthread_create(thread.as_mut_ptr(), attributes.as_ptr(), wait, gate);
        libc::pthread_attr_destroy(attributes.as_mut_ptr());
        (result == 0).then(|| thread.assume_init())
    }
}

/// The kernel's ID of this thread. glibc only has `gettid` since 2.30.
pub(crate) fn current_id() -> libc::pid_t {
    rustix::thread::gettid().as_raw_nonzero().get()
}

fn exists(thread_id: libc::pid_t) -> bool {
    // SAFETY: only integers are passed, and signal 0 is not delivered.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread_id, 0) == 0 }
}
