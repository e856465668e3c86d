//! Checks the tarball, the Dockerfile, the workflow that builds a release, the summary of its
//! qualification, and `compose.yaml`.

use std::{env, fs, path::Path, process::Command};

use eagle_tests::{
    cluster::text,
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};
use serde_json::Value as Json;

use super::{deploy, output_text, read_deploy_file, stdout_of};

#[test]
#[ignore = "needs patchelf"]
fn the_tarball_serves_wherever_it_is_unpacked() {
    // The binary has the symbols that a crash report needs, and loads the libhwloc beside it.
    let dir = tempfile::tempdir().expect("a folder");
    let mut package = Command::new(deploy().join("package.sh"));
    package.args(["--only", "tarball", "--version", "1.2.3", "--binary"]).arg(eagledb_path());
    let tarball = stdout_of(package.env("CARGO_TARGET_DIR", dir.path()));
    stdout_of(Command::new("tar").args(["-xf", tarball.trim_end()]).current_dir(dir.path()));
    let unpacked = dir.path().join("moved");
    let name = format!("eagledb-1.2.3-linux-{}", env::consts::ARCH);
    fs::rename(dir.path().join(name), &unpacked).expect("the folder of the tarball");

    let binary = unpacked.join("bin/eagle-node");
    let sections = stdout_of(Command::new("readelf").args(["--sections", "--wide"]).arg(&binary));
    assert!(sections.contains(".symtab") && !sections.contains(".debug_info"), "{sections}");
    let conf = unpacked.join("eagledb.conf").display().to_string();
    let server = ServerProcess::start(&binary, &[&conf, "--shards", "1"]);
    assert_eq!(text(&RawClient::connect(server.address()).call(&["SET", "a", "1"])), "OK");
    let maps = fs::read_to_string(format!("/proc/{}/maps", server.pid())).expect("a process");
    assert!(maps.contains("/moved/lib/libhwloc.so"), "{maps}");
    assert!(unpacked.join("share/doc/eagledb/deploy/manual/install.md").exists());
    assert_has_licenses(&unpacked.join("share/doc/eagledb"));
}

/// Checks the files that `deploy/notices.sh` writes for the tarball, the package and the image.
fn assert_has_licenses(folder: &Path) {
    let read = |name: &str| fs::read_to_string(folder.join(name)).expect(name);
    assert!(read("LICENSE").contains("END OF TERMS AND CONDITIONS"));
    let notices = read("THIRD-PARTY-NOTICES");
    let notice_of = |name: &str| notices.split("\n======== ").find(|it| it.starts_with(name));
    for (name, expected) in [
        ("The Rust standard library ", "The Rust Project Contributors"),
        ("Lua ", "PUC-Rio"),
        // An indirect dependency, bundled C code, and a crate without a license file.
        ("untrusted ", "Brian Smith"),
        ("glommio ", "Jens Axboe"),
        ("mlua-sys ", "Permission is hereby granted"),
        // The Apache License requires a crate's NOTICE file too.
        ("object_store ", "The Apache Software Foundation"),
    ] {
        assert!(notice_of(name).expect(name).contains(expected), "{name}");
    }
    assert_eq!(notice_of("criterion "), None, "only the benchmarks link it");
}

#[test]
#[ignore = "needs git"]
fn the_qualification_counts_one_commit_and_repeats_no_failure() {
    // A stub runs in place of the tests. Its notes must reach the summary.
    let [clone, target] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    fs::create_dir(clone.path().join("deploy")).expect("a folder");
    for name in ["qualify.sh", "install.sh"] {
        fs::copy(deploy().join(name), clone.path().join("deploy").join(name)).expect("a script");
    }
    let git = |line: &str| stdout_of(Command::new("git").args(line.split(' ')).current_dir(&clone));
    for (name, body) in [("test.sh", "eval \"$STUB\""), ("previous-release.sh", "echo previous")] {
        let stub = clone.path().join("deploy").join(name);
        fs::write(&stub, format!("#!/bin/sh\n{body}\n")).expect("a script");
        stdout_of(Command::new("chmod").arg("+x").arg(stub));
    }
    let commit =
        "-c user.name=a -c user.email=a@example.com commit --no-gpg-sign --allow-empty -m a";
    let check = |argument: &str, stub: &str, expected: &str| {
        let mut script = Command::new("bash");
        script.arg(clone.path().join("deploy/qualify.sh")).arg(argument).env("STUB", stub);
        script.env("NEXTEST_RETRIES", "5").env("EAGLE_PREVIOUS_BIN", "another");
        let output = script.env("CARGO_TARGET_DIR", target.path()).output().expect("it runs");
        let text = Vec::from_iter(output_text(&output).split_whitespace()).join(" ");
        assert!(!output.status.success() && text.contains(expected), "{expected}: {text}");
    };
    git("init");
    check("source", "true", "git cannot read this clone");
    git("add deploy");
    git(commit);
    check("source", "echo not measured: $NEXTEST_RETRIES $EAGLE_PREVIOUS_BIN", "source passed");
    check("--summary", "", "not measured: previous");
    check("tests", "false", "tests FAILED");
    check("tests", "true", "tests FAILED");
    check("epoll", "echo skipped: a", "epoll incomplete");
    check("epoll", "true", " 2 of ");
    check("pmem", "deploy/qualify.sh source", "another run is qualifying this commit");

    git(commit);
    check("--summary", "", " 0 of ");

    let swarm = clone.path().join("tests/tests/swarm");
    fs::create_dir_all(&swarm).expect("a folder");
    for (rows, result) in [("\n    (\"a\", \"b\"),\n", "FAILED"), ("", "passed")] {
        let list = format!("const KNOWN_FAULTS: Rows = &[{rows}];\nconst OTHERS: Rows = &[];\n");
        fs::write(swarm.join("recipe.rs"), list).expect("a writable folder");
        check("known-faults", "", &format!("known-faults {result}"));
    }
}

#[test]
fn the_dockerfile_needs_no_buildkit() {
    // The classic builder has no here-documents and few flags, and reads only the top ignore file.
    let dockerfile = read_deploy_file("docker/Dockerfile");
    assert!(!dockerfile.contains("<<") && !dockerfile.contains("syntax="));
    for line in dockerfile.lines() {
        if let Some(("RUN" | "COPY" | "ADD", arguments)) = line.split_once(' ') {
            let mut flags = arguments.split(' ').take_while(|word| word.starts_with("--"));
            assert!(flags.all(|flag| flag.starts_with("--from=")), "{line}");
        }
    }
    assert!(read_deploy_file("../.dockerignore").contains("target\n"));
}

#[test]
#[ignore = "needs actionlint"]
fn the_workflow_passes_actionlint() {
    let actionlint = oracles::actionlint();
    let workflow = "../.github/workflows/ci.yml";
    assert_eq!(stdout_of(Command::new(actionlint).arg(deploy().join(workflow))), "");
    assert!(read_deploy_file(workflow).contains("run: .ci/run\n"));
}

#[test]
#[ignore = "needs Docker Compose"]
fn the_compose_file_is_valid_and_demands_a_password() {
    // It needs no security option and no limit, and publishes its port only on loopback.
    let compose = oracles::docker_compose();
    let mut config = Command::new(compose);
    config.arg("--file").arg(deploy().join("compose.yaml")).args(["config", "--format", "json"]);
    let refused = config.env("REDIS_PASSWORD", "").output().expect("it runs");
    assert!(!refused.status.success() && output_text(&refused).contains("REDIS_PASSWORD"));

    let password = "a 'b' \"c\": #d";
    let project: Json =
        serde_json::from_str(&stdout_of(config.env("REDIS_PASSWORD", password))).expect("JSON");
    let service = &project["services"]["eagledb"];
    assert_eq!(service["environment"]["REDIS_PASSWORD"], password);
    assert_eq!(service["ports"][0]["host_ip"], "127.0.0.1");
    assert!(service["security_opt"].is_null() && service["ulimits"].is_null());
    assert_eq!(service["user"], "10001:10001", "it lacks the capabilities to drop root");
    let build = |key: &str| service["build"][key].as_str().expect("a path");
    assert!(deploy().join(build("context")).join(build("dockerfile")).exists());
}
