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
fn the_qualification_keeps_the_latest_result_of_each_part() {
    // Only results from `--since` on count, and a later failure overrides a pass.
    let [clone, target] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    fs::create_dir(clone.path().join("deploy")).expect("a folder");
    for name in ["qualify.sh", "install.sh"] {
        fs::copy(deploy().join(name), clone.path().join("deploy").join(name)).expect("a script");
    }
    let git = |line: &str| stdout_of(Command::new("git").args(line.split(' ')).current_dir(&clone));
    // In place of the tests, this prints which of them were selected.
    std::os::unix::fs::symlink("/bin/echo", clone.path().join("deploy/test.sh")).expect("a link");
    git("init");
    git("add deploy");
    let commit_with = |results: &[(&str, &str)]| {
        git("-c user.name=a -c user.email=a@example.com commit --no-gpg-sign --allow-empty -m a");
        let commit = git("rev-parse HEAD");
        let folder = target.path().join("qualify").join(commit.trim());
        fs::create_dir_all(&folder).expect("a folder");
        for (part, result) in results {
            fs::write(folder.join(part), format!("{result} 1s\n")).expect("a file");
            let log =
                " Summary [ 2s] 9 tests run\n FAIL [ 1s] (1/9) x a::b\n TIMEOUT [ 1s] (2/9) x c";
            fs::write(folder.join(format!("{part}.log")), log).expect("a file");
        }
        commit[..8].to_owned()
    };
    commit_with(&[("chart", "passed")]);
    let first = commit_with(&[("source", "passed"), ("image", "passed"), ("upgrade", "FAILED")]);
    let second = commit_with(&[("image", "FAILED"), ("tests-2", "FAILED")]);
    let head = commit_with(&[("upgrade", "passed")]);
    let qualify = |options: &[&str], last: &str| {
        let mut script = Command::new("bash");
        script.arg(clone.path().join("deploy/qualify.sh")).args(options).arg(last);
        let output = script.env("CARGO_TARGET_DIR", target.path()).output().expect("it runs");
        assert!(!output.status.success());
        Vec::from_iter(output_text(&output).split_whitespace()).join(" ")
    };
    let summary = |options: &[&str]| qualify(options, "--summary");
    let text = summary(&["--since", &first]);
    for line in [
        format!("source {first} passed"),
        format!("image {second} FAILED"),
        format!("upgrade {head} passed"),
        format!("chart {head} not run"),
        " 2 of ".to_owned(),
    ] {
        assert!(text.contains(&line), "{line}: {text}");
    }
    assert!(summary(&[]).contains(&format!("source {head} not run")));
    assert!(summary(&["--since", "unknown"]).contains("needs an ancestor"));
    let text = qualify(&["--since", &first, "--failed-tests"], "tests-2");
    assert!(text.contains("--filterset=test(=a::b)|test(=c) "), "{text}");
    assert!(text.contains(&format!("repeats only the failures on {second}")), "{text}");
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
