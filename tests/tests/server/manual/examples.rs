//! Runs the `console` blocks of the manual, and compares their output with what the page shows.
//!
//! A command begins with `$ `, and continues on lines that begin with `> `. The lines up to the
//! next command are its output, in which `...` matches any text. Each page gets an empty server,
//! and its commands run in order in that server's data folder. If they use `$BACKUP_URL`, the
//! server backs up to it. The ports from 7000 are for servers that the examples start themselves.
//! A program whose first line is a comment with a file name is saved under that name.

use std::{
    env, fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    ops::Range,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use eagle_tests::{
    oracles::installed_path,
    ports::{free_port, free_ports},
    process::{ServerProcess, eagledb_path},
};
use tempfile::TempDir;

use super::PROCEDURES;
use crate::backup::fixture::TestStore;

/// Pages that do not begin with an example that a test of the manual runs.
const EXEMPT_PAGES: [&str; 6] = [
    // It explains the notation, and describes no task.
    "README.md",
    // Its examples need a container engine.
    "containers.md",
    // It continues the changelog, and describes no task.
    "earlier-releases.md",
    // Its examples build a release and install packages.
    "install.md",
    // Its examples need a Kubernetes cluster.
    "kubernetes.md",
    // Its first block builds a release. The later ones are tested.
    "tutorial.md",
];
/// Lines of a page before its first example, at most.
const INTRODUCTION_LINES_MAX: usize = 12;
/// The ports that a page shows for its own servers.
const SHOWN_PORTS: Range<u16> = 7000..7014;

/// A shell command of a page, with the output that the page shows.
struct Example {
    command: String,
    output: String,
}

pub(super) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above")
}

fn manual_pages() -> Vec<PathBuf> {
    let entries = fs::read_dir(repository().join("deploy/manual")).expect("the manual");
    let mut pages: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    pages.retain(|page| page.extension().is_some_and(|extension| extension == "md"));
    pages.sort();
    pages
}

/// The language and the text of each fenced block.
fn fenced_blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'))
}

/// The command that saves a block as a file, if the block names one.
fn save_program(language: &str, block: &str) -> Option<Example> {
    let comment = match language {
        "python" => "# ",
        "js" => "// ",
        _ => return None,
    };
    let name = block.lines().next()?.strip_prefix(comment)?;
    Some(Example { command: format!("cat >{name} <<'END'\n{block}END\n"), output: String::new() })
}

/// Free ports in place of [`SHOWN_PORTS`]. Stops the servers that a failed page leaves on them.
struct ExamplePorts(Range<u16>);

impl ExamplePorts {
    fn new() -> Self {
        let count = SHOWN_PORTS.end - SHOWN_PORTS.start;
        let first = free_ports(count);
        Self(first..first + count)
    }

    fn substitute(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_digit();
        let substitute = |piece: &str| {
            let digits = piece.trim_end_matches(is_separator);
            match SHOWN_PORTS.zip(self.0.clone()).find(|(shown, _)| digits.parse() == Ok(*shown)) {
                Some((_, port)) => piece.replace(digits, &port.to_string()),
                None => piece.to_owned(),
            }
        };
        text.split_inclusive(is_separator).map(substitute).collect()
    }
}

impl Drop for ExamplePorts {
    fn drop(&mut self) {
        for mut stream in self.0.clone().flat_map(|port| TcpStream::connect(("127.0.0.1", port))) {
            _ = stream.write_all(b"SHUTDOWN NOW\r\n").and_then(|()| stream.read(&mut [0]));
        }
    }
}

fn parse_examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    for (language, block) in fenced_blocks(page) {
        if language != "console" {
            examples.extend(save_program(language, block));
            continue;
        }
        assert!(block.starts_with("$ "), "a console block begins with a command:\n{block}");
        for line in block.lines() {
            if let Some(command) = line.strip_prefix("$ ") {
                examples.push(Example { command: format!("{command}\n"), output: String::new() });
                continue;
            }
            let example = examples.last_mut().expect("the block began with a command");
            match line.strip_prefix("> ").filter(|_| example.output.is_empty()) {
                Some(continuation) => example.command.extend([continuation, "\n"]),
                None => example.output.extend([line, "\n"]),
            }
        }
    }
    examples
}

/// Whether the text equals the pattern, in which `...` matches any text.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once("...") else { return pattern == text };
    text.strip_prefix(prefix).is_some_and(|text| {
        (0..=text.len()).filter_map(|at| text.get(at..)).any(|rest| matches_pattern(pattern, rest))
    })
}

/// Creates a folder for `PATH` with the tested `eagle-node`, and a `redis-cli` that connects to
/// this port and formats replies as it does on a terminal.
fn create_programs(port: u16, path: &str) -> TempDir {
    Command::new("redis-cli").arg("--version").output().expect("redis-cli is installed");
    let programs = TempDir::new().expect("a folder");
    let server = eagledb_path().canonicalize().expect("the server");
    symlink(server, programs.path().join("eagle-node")).expect("a link");
    let cli = programs.path().join("redis-cli");
    let script = format!("#!/bin/sh\nPATH='{path}' exec redis-cli -p {port} --no-raw \"$@\"\n");
    fs::write(&cli, script).expect("a file");
    fs::set_permissions(&cli, fs::Permissions::from_mode(0o755)).expect("it may run");
    programs
}

/// Runs the examples of one page against an empty server. Describes each one that fails.
fn run_examples(examples: &[Example]) -> Vec<String> {
    let path = env::var("PATH").expect("a path");
    let admin_port = free_port().to_string();
    // The example of tiering needs ordinary files.
    let mut options = vec!["--admin-port", &admin_port, "--pool", "file"];
    let store = TestStore::new();
    if examples.iter().any(|example| example.command.contains("$BACKUP_URL")) {
        options.extend(["--backup-url", &store.url]);
    }
    let server = ServerProcess::eagledb(&options);
    let ports = [(" 6379 ", server.port()), (" 6380 ", free_port()), (" 6381 ", free_port())];
    let programs = create_programs(server.port(), &path);
    let python = installed_path("EAGLE_PYTHON");
    let python_dir = python.parent().expect("a folder").display();
    let (own_ports, mut failures) = (ExamplePorts::new(), Vec::new());
    for Example { command, output: expected } in examples {
        let (script, expected) = (own_ports.substitute(command), own_ports.substitute(expected));
        let script = script.replace("127.0.0.1:9121", &format!("127.0.0.1:{admin_port}"));
        let script =
            script.replace("--into 127.0.0.1:6379", &format!("--into {}", server.address()));
        let script = ports
            .iter()
            .fold(script, |script, (shown, port)| script.replace(shown, &format!(" {port} ")));
        // An example may wait in a loop.
        let result = Command::new("timeout")
            .args(["120", "bash"])
            .env("BACKUP_URL", &store.url)
            .args(["-euo", "pipefail", "-c", &format!("exec 2>&1\n{script}")])
            .current_dir(server.dir())
            .env("PATH", format!("{}:{python_dir}:{path}", programs.path().display()))
            .env("NODE_PATH", installed_path("EAGLE_NODE_MODULES"))
            .env("no_proxy", "127.0.0.1")
            .stdin(Stdio::null())
            .output()
            .expect("bash runs");
        // The lines of INFO end with CRLF.
        let actual = String::from_utf8_lossy(&result.stdout).replace("\r\n", "\n");
        if !result.status.success() || !matches_pattern(&expected, &actual) {
            let status = result.status;
            failures.push(format!("$ {command}expected:\n{expected}got ({status}):\n{actual}"));
        }
    }
    failures
}

#[test]
#[ignore = "needs redis-cli and client libraries"]
fn examples_print_what_the_manual_shows() {
    // All failures are reported together, each with its page.
    let (mut failures, mut count) = (Vec::new(), 0);
    for page in manual_pages().into_iter().chain([repository().join("README.md")]) {
        let examples = parse_examples(&fs::read_to_string(&page).expect("text"));
        if !examples.is_empty() {
            count += examples.len();
            let with_page = |failure| format!("{}:\n{failure}", page.display());
            failures.extend(run_examples(&examples).into_iter().map(with_page));
        }
    }
    assert!(count > 0, "the manual has examples");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_page_begins_with_a_tested_example() {
    // That is a console block, or a block of a procedure. An exemption must still be needed.
    let procedures: Vec<String> = PROCEDURES.concat().into_iter().map(|name| name.text()).collect();
    let mut untested = Vec::new();
    for page in manual_pages() {
        let text = fs::read_to_string(&page).expect("text");
        let introduction = text.lines().take_while(|line| !line.starts_with("```")).count();
        let is_tested = fenced_blocks(&text).next().is_some_and(|(language, block)| {
            language == "console" || procedures.iter().any(|procedure| procedure == block)
        });
        if !is_tested || introduction > INTRODUCTION_LINES_MAX {
            untested.push(page.file_name().expect("a name").to_string_lossy().into_owned());
        }
    }
    assert_eq!(untested, EXEMPT_PAGES, "pages that do not begin with a tested example");
}

#[test]
#[ignore = "needs redis-cli and client libraries"]
fn a_wrong_example_fails() {
    // The first two are right. Then come a wrong output, a missing one, and a failed command.
    let page = "```console\n\
        $ redis-cli SET key \\\n>   value\nOK\n\
        $ redis-cli GET key\n\"v...e\"\n\
        $ redis-cli GET key\n\"v...x\"\n\
        $ redis-cli GET key\n\
        $ false\n\
        ```\n";
    let examples = parse_examples(page);
    assert_eq!(examples.len(), 5);
    assert_eq!(run_examples(&examples[..2]), Vec::<String>::new());
    assert_eq!(run_examples(&examples).len(), 3);
}
