//! Mixes writes, stops and crashes with what operators do to a data folder. No start may import a
//! file that nobody has put there, and none may lose the only copy of a write.

#![expect(clippy::print_stdout, reason = "the output explains a failure")]

use std::{collections::BTreeSet, fs, sync::Arc};

use eagle_tests::{process::ServerProcess, seeds};
use fastrand::Rng;
use tempfile::TempDir;

use super::{call, contains, files_in, new_folder, shell, start, stop};

const STARTS: usize = 12;

/// A copy outside the data folder, and its keys.
type SavedCopy = (Arc<TempDir>, BTreeSet<String>);

struct FolderModel {
    rng: Rng,
    folder: Arc<TempDir>,
    keys: BTreeSet<String>,
    snapshots: Vec<SavedCopy>,
    archives: Vec<SavedCopy>,
    /// The last file that was put there and not loaded.
    unloaded: Option<Vec<u8>>,
    expects_warning: bool,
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
        let has_birth_times = fs::metadata(self.folder.path()).is_ok_and(|it| it.created().is_ok());
        if self.rng.u8(..3) == 0 && has_birth_times {
            self.run_script("chown -R $(id -u) .", &self.folder);
        }
    }

    fn run_server(&mut self, shards: &str) {
        let log = self.folder.path().join("log");
        fs::write(&log, "").expect("a file");
        let server = start(&self.folder, &["--shards", shards]);
        assert_eq!(call(&server, "DBSIZE"), self.keys.len().to_string());
        self.keys.iter().for_each(|key| assert_eq!(call(&server, &format!("GET {key}")), *key));
        if std::mem::take(&mut self.expects_warning) {
            assert!(server.wait_for_log("Ready to accept"));
            assert!(contains(&fs::read(log).expect("a log"), "dump.rdb' is not loaded"));
        }
        self.run_commands(&server);
        assert!(self.unloaded.iter().all(|file| files_in(server.dir(), ".rdb").contains(file)));
        let ending = self.rng.u8(..10);
        if ending == 0 {
            self.run_script("rm -rf ./*", &self.folder);
            self.unloaded = None;
            return stop(server);
        }
        let is_clean_stop = ending > 3;
        println!("clean stop: {is_clean_stop}");
        if is_clean_stop {
            stop(server);
        } else {
            drop(server);
        }
        self.change_folder(is_clean_stop);
    }
}

#[test]
fn each_start_serves_what_the_operator_has_put_there() {
    // The model knows the keys of the pools, and of each snapshot and archive.
    for seed in seeds(0..10) {
        println!("EAGLE_SEED={seed}");
        let mut model = FolderModel {
            rng: Rng::with_seed(seed),
            folder: new_folder(),
            keys: BTreeSet::new(),
            snapshots: Vec::new(),
            archives: Vec::new(),
            unloaded: None,
            expects_warning: false,
        };
        (0..STARTS).for_each(|_| model.run_server(["2", "1", "2", "8"][seed as usize % 4]));
    }
}
