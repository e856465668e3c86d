//! Cuts the power of a virtual machine with two NUMA nodes that each have persistent memory.
//! Nothing acknowledged may be lost, and each shard's pool must be on its own node.
//!
//! qemu emulates the machine, with two files as its memory. Part of each appears to the guest as
//! persistent memory, with ext4 mounted with DAX. The guest runs the ordinary server and a client
//! ([`eagle_tests::cells`]) that reports acknowledgements on the serial console. Killing qemu cuts
//! the power, and the machine then reboots from the same files. This cannot detect a missing cache
//! flush, because the guest's stores reach the files immediately; the tests in `model/crash` cover
//! that.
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
    collections::BTreeSet,
    env, fs,
    os::unix::fs::{PermissionsExt, symlink},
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
    let facts = ["TOPOLOGY", "THREAD", "MAPS", "NUMA_MAPS", "LOG"];
    text.lines()
        .filter(|line| facts.iter().any(|fact| line.starts_with(fact)))
        .for_each(|line| eprintln!("{line}"));
    assert!(text.contains("STOPPED 0"), "the server ends in order: {text}");
}

/// Checks the guest's console output of one boot.
fn check(text: &str, backend: &str, when: &str) {
    assert!(text.contains(&format!("I/O backend: {backend}\n")), "{when}: {text}");
    assert!(!text.contains("FAILED") && !text.contains("LOST"), "{when}: {text}");
    assert!(text.contains("CHECKED cells=6000 lost=0"), "{when}: {text}");
    for node in 0..2 {
        assert!(text.contains(&format!("DEVICE pmem{node} on node {node}")), "{when}: {text}");
        let pool = format!("/pool{node}/shard-0{node}.pool");
        let logged =
            format!("Pool of core {node}: {pool}, persistent memory (DAX, clwb), NUMA node {node}");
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

/// Finds a program on the `PATH` or in the sbin directories.
fn find_program(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    dirs.map(|dir| dir.join(program)).find(|file| file.exists())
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
        let root = dir.path().join("root");
        let version = only_entry(&kernel.join("lib/modules"));
        for data_dir in
            ["bin", "lib", "lib64", "modules", "dev", "proc", "sys", "tmp", "pool0", "pool1"]
        {
            fs::create_dir_all(root.join(data_dir)).expect("a directory");
        }
        let guest = PathBuf::from(env!("CARGO_BIN_EXE_vm-guest"));
        let programs = [eagledb_path(), guest, find_program("mkfs.ext4").expect("installed")];
        for (program, name) in programs.iter().zip(["eagle-node", "vm-guest", "mkfs.ext4"]) {
            fs::copy(program, root.join("bin").join(name)).expect("a program");
        }
        for library in
            programs.iter().flat_map(|program| libraries(program)).collect::<BTreeSet<_>>()
        {
            let data_dir = if library.starts_with("/lib64") { "lib64" } else { "lib" };
            let name = library.file_name().expect("a library has a name");
            fs::copy(&library, root.join(data_dir).join(name)).expect("a library");
        }
        let busybox = find_program("busybox").expect("installed");
        fs::copy(&busybox, root.join("bin/busybox")).expect("a program");
        for applet in
            run(Command::new(&busybox).arg("--list")).lines().filter(|applet| *applet != "busybox")
        {
            if !root.join("bin").join(applet).exists() {
                symlink("busybox", root.join("bin").join(applet)).expect("a link");
            }
        }
        for module in ["libnvdimm", "nd_btt", "nd_pmem", "nd_e820"] {
            let name = format!("{module}.ko");
            let drivers = kernel.join("lib/modules").join(&version).join("kernel/drivers/nvdimm");
            fs::copy(drivers.join(&name), root.join("modules").join(&name)).expect("a module");
        }
        let init = root.join("init");
        fs::write(&init, include_str!("../../fixtures/vm-init.sh")).expect("a script");
        fs::set_permissions(&init, fs::Permissions::from_mode(0o755)).expect("it is ours");
        let pack = "find . | cpio --create --format=newc --quiet > ../initrd";
        run(Command::new("sh").args(["-c", pack]).current_dir(&root));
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
        let kernel_options = format!("console=ttyS0 panic=-1 quiet nokaslr {PERSISTENT}");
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

/// The shared libraries of a program, including the dynamic loader.
fn libraries(program: &Path) -> Vec<PathBuf> {
    let text = run(Command::new("ldd").arg(program));
    text.split_ascii_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
}

/// The name of the only entry of a directory.
fn only_entry(data_dir: &Path) -> String {
    let mut entries = fs::read_dir(data_dir).expect("a directory");
    let entry = entries.next().expect("it has an entry").expect("it can be read");
    entry.file_name().to_string_lossy().into_owned()
}

/// Runs a program to completion and returns its stdout.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
