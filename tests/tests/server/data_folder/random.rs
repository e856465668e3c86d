//! Mixes writes, stops and crashes with what operators do to a data folder. No start may import a
//! file that nobody has put there, ignore one that somebody has, or lose the only copy of a write.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    seeds,
    wait::TIMEOUT,
};
use fastrand::Rng;
use tempfile::{NamedTempFile, TempDir};

use super::{call, check, contains, load_function, new_folder, shell, stop, try_start};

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
    /// The keys of a file that was put there, which the next start must import or refuse.
    placed: Option<BTreeSet<String>>,
    /// It must not refuse.
    expects_import: bool,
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
                // After a crash, nothing shows that a file was replaced by an identical one.
                let read = |dir: &Path| fs::read(dir.join("dump.rdb")).ok();
                if is_clean_stop || read(self.folder.path()) != read(copy.path()) {
                    self.run_script(script, &copy);
                    self.placed = Some(keys);
                    self.expects_import = is_clean_stop && self.keys.is_empty();
                }
            }
            (3..5, _, Some((copy, keys))) => {
                let script =
                    [r#"tar -cC "$0" . | tar -x"#, r#"cp -a "$0"/. ."#][self.rng.usize(..2)];
                self.run_script(script, &copy);
                self.keys = keys;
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

    /// Follows either advice of a start that refuses the file.
    fn settle_placed_file(&mut self) {
        let Some(keys) = self.placed.take() else { return };
        if self.expects_import {
            return self.keys = keys;
        }
        let options = Vec::from_iter(self.pool_dirs.iter().flat_map(|dirs| ["--pool-dirs", dirs]));
        let (code, report) = check(self.folder.path(), &options);
        assert!(code == 2 && contains(report.as_bytes(), "dump.rdb' was put here"), "{report}");
        if self.rng.bool() {
            self.run_script("rm dump.rdb", &self.folder);
        } else {
            self.run_script(&format!("{DELETE_POOLS} eagle.pools; touch dump.rdb"), &self.folder);
            self.keys = keys;
        }
    }

    fn run_server(&mut self) {
        let file = NamedTempFile::new().expect("a configuration file");
        self.settle_placed_file();
        let server = self.start_server(file.path());
        assert_eq!(["FUNCTION LIST", "FT._LIST"].map(|line| call(&server, line)), ["Array([])"; 2]);
        assert_eq!(call(&server, "DBSIZE"), self.keys.len().to_string());
        self.keys.iter().for_each(|key| assert_eq!(call(&server, &format!("GET {key}")), *key));
        self.run_commands(&server);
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
            &format!(r#"{DELETE_POOLS} eagle.pools snapshots/dump.rdb; cp "$0"/dump.rdb ."#),
            &copy,
        );
        self.keys = keys;
    }

    fn run_without_pools(&mut self, server: ServerProcess) {
        self.record_event("pool none");
        stop(server);
        assert!(try_start(&self.folder, &["--pool", "none"]).is_none());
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
            placed: None,
            expects_import: false,
            events,
        };
        (0..STARTS).for_each(|_| model.run_server());
        events = model.events;
    }
    if seeds(0..SEEDS).count() as u64 >= SEEDS {
        assert_eq!(events.len(), STOPS.len() + POOL_DIRS.len() + 3, "{events:?}");
    }
}
