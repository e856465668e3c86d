//! Cuts the power of a virtual machine with two NUMA nodes that each have persistent memory.
//! Nothing acknowledged may be lost, and each shard's pool must be on its own node.
//!
//! qemu emulates the machine, with two files as its memory. Part of each appears to the guest as
//! persistent memory, with ext4 or XFS mounted with DAX. The guest runs the service and a client
//! ([`eagle_tests::cells`]) that reports acknowledgements on the serial console. Killing qemu cuts
//! the power, and the machine then reboots from the same files. This cannot detect a missing cache
//! flush, because the guest's stores reach the files immediately; the tests in `model/crash` cover
//! that.
//!
//! The service runs under systemd, with the unit of the Debian package. The last boot also counts
//! huge page faults, and recovers from a bad block. `fixtures/vm/` has the guest's scripts, which
//! follow `deploy/manual/persistent-memory.md`.
//!
//! A pool's NUMA node is inferred from its device, because the kernel's `numa_maps` names the file
//! but counts no persistent memory pages.
//!
//! `deploy/test.sh --long` installs the prerequisites and sets `EAGLE_VM_KERNEL` to a directory
//! with a kernel (`boot/vmlinuz-*`, `lib/modules`). The boots alternate between the I/O backends,
//! unless the harness selects one.

#![allow(
    clippy::print_stderr,
    reason = "a random test prints the seed that repeats it, and what it found"
)]

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use eagle_tests::{
    oracles,
    process::{IO_BACKEND, eagledb_path},
    rounds, seeds,
};
use tempfile::TempDir;

/// The memory of each of the two nodes. Most of its second half is persistent memory, in regions
/// aligned to 16 MiB.
const NODE_BYTES: u64 = 1 << 30;
const PERSISTENT: &str = "memmap=512M!512M memmap=496M!1536M";
/// The longest allowed gap in the guest's output. Its kernel boots silently, which takes minutes on
/// a busy host.
const SILENT_MAX: Duration = Duration::from_secs(1200);

#[test]
#[ignore = "long: needs a virtual machine"]
fn nothing_acknowledged_is_lost_when_power_fails() {
    // Power is cut repeatedly while four connections write to two shards. After each boot all
    // acknowledged commands are present, on DAX, with each pool on its core's node. It takes
    // minutes, because qemu boots repeatedly without hardware acceleration.
    let kernel = oracles::installed_path("EAGLE_VM_KERNEL");
    let both = || vec!["io_uring".to_owned(), "epoll".to_owned()];
    let backends = env::var(IO_BACKEND).map_or_else(|_| both(), |selected| vec![selected]);
    let backend_of = |boot: usize| backends[boot % backends.len()].as_str();
    let cuts = rounds(backends.len(), 2);
    let seed = seeds(1..2).next().unwrap_or(1);
    let mut rng = fastrand::Rng::with_seed(seed);
    let machine = VirtualMachine::build(&kernel);
    let mut count = 0;
    for cut in 0..cuts {
        let task = if cut == 0 { "make" } else { "write" };
        let mut run = machine.boot(task, count, backend_of(cut));
        let acknowledged = rng.u64(20..100);
        run.wait(|text| acks(text).count() as u64 >= acknowledged);
        run.cut_power();
        let text = run.console_text();
        check(&text, backend_of(cut), &format!("EAGLE_SEED={seed}, power cut {cut}"));
        let before = count;
        count = acks(&text).last().unwrap_or(count);
        eprintln!("power cut {cut}: {} commands acknowledged since the last", 4 * (count - before));
    }
    let mut run = machine.boot("check", count, backend_of(cuts));
    run.wait(|text| text.contains("STOPPED"));
    let text = run.console_text();
    check(&text, backend_of(cuts), &format!("EAGLE_SEED={seed}, after the last power cut"));
    let facts = ["TOPOLOGY", "THREAD", "MAPS", "NUMA_MAPS", "LOG", "FAULTS", "BAD"];
    text.lines()
        .filter(|line| facts.iter().any(|fact| line.starts_with(fact)))
        .for_each(|line| eprintln!("{line}"));
    assert!(text.contains("STOPPED 0"), "the server ends in order: {text}");
    for file_system in ["ext4", "xfs"] {
        let count = |size: &str| -> u64 {
            let prefix = format!("FAULTS {file_system} {size} ");
            text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).expect("a count")
        };
        // A huge page that is not mapped as one takes 512 small faults.
        assert!(count("huge") >= 10 && count("small") <= 2 * 512, "{file_system}: {text}");
    }
    assert!(text.contains("BAD BLOCK recovered"), "{text}");
}

/// Checks the guest's console output of one boot.
fn check(text: &str, backend: &str, when: &str) {
    assert!(text.contains(&format!("I/O backend: {backend}\n")), "{when}: {text}");
    assert!(!text.contains("FAILED") && !text.contains("LOST"), "{when}: {text}");
    assert!(text.contains("CHECKED cells=6000 lost=0"), "{when}: {text}");
    for node in 0..2 {
        assert!(text.contains(&format!("DEVICE pmem{node} on node {node}")), "{when}: {text}");
        let pool = format!("/pool{node}/shard-0{node}.pool");
        let logged = format!(
            "Pool of shard {node}: {pool}, persistent memory (DAX, clwb), NUMA node {node}"
        );
        let logged = logged + ": it reports no persistence domain";
        assert!(text.contains(&logged), "{when}: {text}");
        let mapped =
            |line: &str| line.starts_with("MAPS") && line.contains("rw-s") && line.ends_with(&pool);
        assert!(text.lines().any(mapped), "{when}: {text}");
        // Each node has two CPUs.
        let cpus = [2 * node, 2 * node + 1].map(|cpu| format!("THREAD core-{node} on CPU {cpu}"));
        assert!(text.lines().any(|line| cpus.iter().any(|cpu| line == cpu)), "{when}: {text}");
    }
}

/// The reported counts of acknowledged commands per connection.
fn acks(text: &str) -> impl Iterator<Item = u64> {
    // Ignore an incomplete last line.
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole.lines().filter_map(|line| line.strip_prefix("ACKED ")?.parse().ok())
}

/// A virtual machine that is powered off.
struct VirtualMachine {
    dir: TempDir,
    kernel: PathBuf,
}

impl VirtualMachine {
    /// Builds its initrd and its memory files.
    fn build(kernel: &Path) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let version = only_entry(&kernel.join("lib/modules"));
        let mut script =
            Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/vm/initrd.sh"));
        script.arg(dir.path()).arg(kernel).arg(eagledb_path()).arg(env!("CARGO_BIN_EXE_vm-guest"));
        assert!(script.status().is_ok_and(|status| status.success()), "{script:?}");
        for node in 0..2 {
            let memory =
                fs::File::create(dir.path().join(format!("memory{node}"))).expect("a file");
            memory.set_len(NODE_BYTES).expect("a sparse file");
        }
        Self { dir, kernel: kernel.join("boot").join(format!("vmlinuz-{version}")) }
    }

    /// Boots the machine.
    fn boot(&self, task: &str, count: u64, backend: &str) -> RunningVm {
        let console = self.dir.path().join("console");
        let _none_before = fs::remove_file(&console);
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-accel", "tcg,thread=multi", "-cpu", "max", "-machine", "pc", "-m", "2G"]);
        qemu.args([
            "-smp",
            "4,sockets=2,cores=2",
            "-nographic",
            "-no-reboot",
            "-monitor",
            "none",
            "-nic",
            "none",
        ]);
        for node in 0..2 {
            let path = self.dir.path().join(format!("memory{node}"));
            let memory = format!(
                "memory-backend-file,id=m{node},size=1G,share=on,mem-path={}",
                path.display()
            );
            let cpus =
                format!("node,nodeid={node},cpus={}-{},memdev=m{node}", 2 * node, 2 * node + 1);
            qemu.args(["-object", &memory, "-numa", &cpus]);
        }
        qemu.args(["-numa", "dist,src=0,dst=1,val=21", "-numa", "dist,src=1,dst=0,val=21"]);
        qemu.arg("-serial").arg(format!("file:{}", console.display()));
        qemu.arg("-kernel").arg(&self.kernel).arg("-initrd").arg(self.dir.path().join("initrd"));
        let kernel_options =
            format!("console=ttyS0 panic=-1 quiet nokaslr no_timer_check {PERSISTENT}");
        let cmdline = format!("{kernel_options} task={task} count={count} backend={backend}");
        qemu.arg("-append").arg(cmdline).stdin(Stdio::null());
        RunningVm { qemu: qemu.spawn().expect("qemu starts"), console }
    }
}

/// A running machine, which is killed on drop.
struct RunningVm {
    qemu: Child,
    console: PathBuf,
}

impl RunningVm {
    /// The guest's console output so far.
    fn console_text(&self) -> String {
        let bytes = fs::read(&self.console).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\r', "")
    }

    /// Waits until the console output satisfies a condition. Panics if the guest exits or stays
    /// silent.
    fn wait(&mut self, is_enough: impl Fn(&str) -> bool) {
        let (mut len, mut since) = (0, Instant::now());
        loop {
            let text = self.console_text();
            if is_enough(&text) {
                return;
            }
            if text.len() > len {
                (len, since) = (text.len(), Instant::now());
            }
            let has_ended = self.qemu.try_wait().expect("a child can be waited for").is_some();
            assert!(
                !has_ended && since.elapsed() < SILENT_MAX,
                "the guest has stopped or is silent: {text}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Cuts the power.
    fn cut_power(&mut self) {
        self.qemu.kill().expect("a running child can be killed");
        self.qemu.wait().expect("a killed child ends");
    }
}

impl Drop for RunningVm {
    fn drop(&mut self) {
        if self.qemu.try_wait().is_ok_and(|status| status.is_none()) {
            self.cut_power();
        }
    }
}

/// The name of the only entry of a directory.
fn only_entry(data_dir: &Path) -> String {
    let mut entries = fs::read_dir(data_dir).expect("a directory");
    let entry = entries.next().expect("it has an entry").expect("it can be read");
    entry.file_name().to_string_lossy().into_owned()
}
