//! Mixes writes, stops and crashes with what operators do to a data folder. No start may import a
//! file that nobody has put there, and none may lose the only copy of a write.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    seeds,
    wait::TIMEOUT,
};
use fastrand::Rng;
use tempfile::{NamedTempFile, TempDir};

use super::{call, contains, files_in, load_function, new_folder, shell, start, stop};

const SEEDS: u64 = 10;
const STARTS: usize = 12;
/// `link` is a symbolic link to `pools`.
const POOL_DIRS: [Option<&str>; 3] = [None, Some("link"), Some("pools/..")];
const DELETE_POOLS: &str = "rm -f shard-* pools/shard-*";
const STOPS: [&str; 5] =
    ["SIGTERM", "SHUTDOWN", "SHUTDOWN NOW", "SHUTDOWN FORCE", "SHUTDOWN SAVE NOW FORCE"];

/// A copy outside the data folder, and its keys.
type SavedCopy = (Arc<TempDir>, BTreeSet<String>);

struct FolderModel {
    rng: Rng,
    folder: Arc<TempDir>,
    shards: u16,
    pool_dirs: Option<&'static str>,
    keys: BTreeSet<String>,
    snapshots: Vec<SavedCopy>,
    archives: Vec<SavedCopy>,
    /// The last file that was put there and not loaded.
    unloaded: Option<Vec<u8>>,
    expects_warning: bool,
    /// The kinds of rare events so far, of all seeds.
    events: BTreeSet<String>,
}

impl FolderModel {
    fn run_script(&self, script: &str, other: &TempDir) {
        println!("{script}");
        shell(self.folder.path(), script, other.path());
    }

    fn save_copy(&self, script: &str) -> SavedCopy {
        let copy = new_folder();
        self.run_script(script, &copy);
        (copy, self.keys.clone())
    }

    fn run_commands(&mut self, server: &ServerProcess) {
        for command in ["SET", "SAVE", "SET", "FLUSHALL"] {
            if self.rng.u8(..5) < 2 {
                continue;
            }
            let key = format!("key:{}", self.rng.u64(..));
            let line = if command == "SET" { &format!("SET {key} {key}") } else { command };
            println!("{line}");
            assert_eq!(call(server, line), "OK");
            match command {
                "SET" => self.keys.extend([key]),
                "SAVE" => self.snapshots.push(self.save_copy(r#"cp -p dump.rdb "$0""#)),
                _ => self.keys.clear(),
            }
        }
    }

    /// Does one thing to the folder of a server that is not running.
    fn change_folder(&mut self, is_clean_stop: bool) {
        if self.rng.bool() {
            self.archives.push(self.save_copy(r#"cp -a . "$0""#));
        }
        let snapshot = self.snapshots.iter().rev().nth(self.rng.usize(..3) / 2).cloned();
        let archive = self.rng.choice(&self.archives).cloned();
        match (self.rng.u8(..7), snapshot, archive) {
            (0..3, Some((copy, keys)), _) => {
                let scripts =
                    [r#"cp -p "$0"/dump.rdb upload; mv upload dump.rdb"#, r#"cp "$0"/dump.rdb ."#];
                let script = scripts[self.rng.usize(..2)];
                self.run_script(script, &copy);
                self.expects_warning = !(is_clean_stop && self.keys.is_empty());
                self.unloaded = files_in(copy.path(), "").pop().filter(|_| self.expects_warning);
                if !self.expects_warning {
                    self.keys = keys;
                }
            }
            (3..5, _, Some((copy, keys))) => {
                let script =
                    [r#"tar -cC "$0" . | tar -x"#, r#"cp -a "$0"/. ."#][self.rng.usize(..2)];
                self.run_script(script, &copy);
                (self.keys, self.unloaded) = (keys, None);
            }
            (5, ..) => {
                let script = [r#"cp -a . "$0""#, r#"cp -r . "$0""#][self.rng.usize(..2)];
                self.folder = self.save_copy(script).0;
            }
            _ => {}
        }
        if self.rng.u8(..4) == 0 {
            self.shards = self.shards % 3 + 1;
            // An archive would replace only some of the pools.
            self.archives.clear();
            if !self.keys.is_empty() {
                self.record_event(&format!("resharding in {:?}", self.pool_dirs));
            }
        }
        let has_birth_times = fs::metadata(self.folder.path()).is_ok_and(|it| it.created().is_ok());
        if self.rng.u8(..3) == 0 && has_birth_times {
            self.run_script("chown -R $(id -u) .", &self.folder);
        }
    }

    fn start_server(&self, file: &Path) -> ServerProcess {
        let shards = self.shards.to_string();
        let mut options = vec![file.to_str().expect("text"), "--shards", &shards];
        options.extend(["--enable-protected-configs", "yes"]);
        if let Some(dirs) = self.pool_dirs {
            self.run_script("[ -L link ] || { mkdir -p pools; ln -s pools link; }", &self.folder);
            options.extend(["--pool-dirs", dirs]);
        }
        println!("{options:?}");
        ServerProcess::start_in(&eagledb_path(), &self.folder, &options)
    }

    fn run_server(&mut self) {
        let log = self.folder.path().join("log");
        fs::write(&log, "").expect("a file");
        let file = NamedTempFile::new().expect("a configuration file");
        let server = self.start_server(file.path());
        assert_eq!(["FUNCTION LIST", "FT._LIST"].map(|line| call(&server, line)), ["Array([])"; 2]);
        assert_eq!(call(&server, "DBSIZE"), self.keys.len().to_string());
        self.keys.iter().for_each(|key| assert_eq!(call(&server, &format!("GET {key}")), *key));
        if std::mem::take(&mut self.expects_warning) {
            assert!(server.wait_for_log("Ready to accept"));
            assert!(contains(&fs::read(log).expect("a log"), "dump.rdb' is not loaded"));
        }
        self.run_commands(&server);
        assert!(self.unloaded.iter().all(|file| files_in(server.dir(), ".rdb").contains(file)));
        match (self.rng.u8(..16), self.snapshots.last().cloned()) {
            (0..3, _) => self.stop_after_deletion(server),
            (3, Some(snapshot)) => self.replace_pools(server, snapshot),
            (4, _) => self.run_without_pools(server),
            (5, _) => self.rewrite_dir(server, file.path()),
            (6..9, _) => {
                println!("crash");
                drop(server);
                self.change_folder(false);
            }
            _ => {
                println!("clean stop");
                stop(server);
                self.change_folder(true);
            }
        }
    }

    fn record_event(&mut self, event: &str) {
        println!("{event}");
        self.events.insert(event.to_owned());
    }

    /// The server has usually not noticed the deletion when it is told to stop.
    fn stop_after_deletion(&mut self, mut server: ServerProcess) {
        let script = ["rm -rf ./*", DELETE_POOLS][self.rng.usize(..2)];
        self.run_script(script, &self.folder);
        self.unloaded.take_if(|_| script != DELETE_POOLS);
        let line = STOPS[self.rng.usize(..STOPS.len())];
        self.record_event(line);
        if line == "SIGTERM" {
            return stop(server);
        }
        let mut client = RawClient::connect(server.address());
        client.write(format!("{line}\r\n").as_bytes()).expect("a connection");
        assert!(server.wait(TIMEOUT).expect("it ends").success());
    }

    /// The snapshot has no function or index, so the next start must have none.
    fn replace_pools(&mut self, server: ServerProcess, (copy, keys): SavedCopy) {
        self.record_event("a snapshot replaces the pools");
        load_function(&server, "later");
        assert_eq!(call(&server, "FT.CREATE later SCHEMA name TEXT"), "OK");
        stop(server);
        self.run_script(
            &format!(r#"{DELETE_POOLS} snapshots/dump.rdb; cp "$0"/dump.rdb ."#),
            &copy,
        );
        (self.keys, self.unloaded) = (keys, None);
    }

    /// The snapshot of that run is the only copy of its write.
    fn run_without_pools(&mut self, server: ServerProcess) {
        self.record_event("pool none");
        stop(server);
        let server = start(&self.folder, &["--pool", "none"]);
        assert_eq!([call(&server, "SET other 1"), call(&server, "SAVE")], ["OK"; 2]);
        stop(server);
        self.unloaded = Some(fs::read(self.folder.path().join("dump.rdb")).expect("a snapshot"));
        self.expects_warning = true;
    }

    /// The configuration file must still lead to the pools, and those must have the later writes.
    fn rewrite_dir(&mut self, server: ServerProcess, file: &Path) {
        self.record_event("CONFIG SET dir");
        let other = new_folder();
        let set_dir = format!("CONFIG SET dir {}", other.path().display());
        for line in [set_dir.as_str(), "SAVE", "CONFIG REWRITE", "SET moved moved"] {
            assert_eq!(call(&server, line), "OK");
        }
        self.keys.insert("moved".to_owned());
        stop(server);
        let text = fs::read_to_string(file).expect("a file");
        let dir = text.lines().find_map(|line| line.strip_prefix("dir ")).expect("a directive");
        let real = |path: &Path| fs::canonicalize(path).expect("a folder");
        assert_eq!(real(Path::new(dir.trim_matches('"'))), real(self.folder.path()));
    }
}

#[test]
fn each_start_serves_what_the_operator_has_put_there() {
    // The model knows the keys of the pools, and of each snapshot and archive.
    let mut events = BTreeSet::new();
    for seed in seeds(0..SEEDS) {
        println!("EAGLE_SEED={seed}");
        let mut model = FolderModel {
            rng: Rng::with_seed(seed),
            folder: new_folder(),
            shards: [2, 1, 2, 8][seed as usize % 4],
            pool_dirs: POOL_DIRS[seed as usize % POOL_DIRS.len()],
            keys: BTreeSet::new(),
            snapshots: Vec::new(),
            archives: Vec::new(),
            unloaded: None,
            expects_warning: false,
            events,
        };
        (0..STARTS).for_each(|_| model.run_server());
        events = model.events;
    }
    if seeds(0..SEEDS).count() as u64 >= SEEDS {
        assert_eq!(events.len(), STOPS.len() + POOL_DIRS.len() + 3, "{events:?}");
    }
}
