//! The command line: its forms, exit codes and output streams, and which server a tool reaches.

mod forms;
mod launchers;
mod targets;

use std::{
    fs,
    process::{Command, Stdio},
    sync::Arc,
};

use eagle_tests::process::{ServerProcess, eagledb_path};
use tempfile::TempDir;

/// Runs `eagle-node` in a folder of its own.
struct ToolRunner {
    dir: TempDir,
    variables: Vec<(&'static str, String)>,
}

#[derive(Debug)]
struct ToolStreams {
    stdout: String,
    stderr: String,
}

impl ToolRunner {
    /// The port replaces 6379, where the machine may have a server that is not the test's.
    fn new(default_port: u16) -> Self {
        let variables = vec![
            ("EAGLE_CONF_DEFAULT_PORT", default_port.to_string()),
            ("EAGLE_CONF_DEFAULT_ADMIN_PORT", "0".to_owned()),
        ];
        Self { dir: TempDir::new().expect("a folder"), variables }
    }

    /// Returns the path.
    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, contents).expect("a file");
        path.display().to_string()
    }

    /// Checks the exit code. In the line, `␣` is a space within an argument.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> ToolStreams {
        let mut command = Command::new(eagledb_path());
        command.args(line.split_whitespace().map(|word| word.replace('␣', " ")));
        command.env_clear().envs(self.variables.clone()).current_dir(&self.dir);
        let output = command.stdin(Stdio::null()).output().expect("it runs");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
        ToolStreams { stdout, stderr }
    }

    /// Checks that the line succeeds with this text in its output. Returns its standard error.
    #[track_caller]
    fn assert_prints(&self, line: &str, text: &str) -> String {
        let streams = self.run(line, 0);
        assert!(streams.stdout.contains(text), "{line}: {streams:?}");
        streams.stderr
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, code: i32, reason: &str) {
        let streams = self.run(line, code);
        assert!(
            streams.stdout.is_empty() && streams.stderr.contains(reason),
            "{line}: {streams:?}"
        );
    }
}

/// Starts a server whose upgrade is not finalized.
fn start(options: &str) -> ServerProcess {
    let dir = Arc::new(TempDir::new().expect("a folder"));
    fs::write(dir.path().join("eagle.features"), "1").expect("a file");
    let options: Vec<_> = options.split_whitespace().chain(["--shards", "1"]).collect();
    ServerProcess::start_in(&eagledb_path(), &dir, &options)
}
