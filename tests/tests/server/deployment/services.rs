//! The image replaces that of Redis or Valkey in a service, whatever its volume, user and
//! capabilities are.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, chown, symlink},
    process::Command,
};

use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient, wait::wait_until};

use super::{
    container::{DEFAULT_CAPABILITIES, IMAGE_USER, InstalledImage, Variables},
    image::{log_in, setting},
    stdout_of,
};

const CAP_CHOWN: u8 = 0;
const CAP_DAC_OVERRIDE: u8 = 1;
const CAP_SETGID: u8 = 6;
const CAP_SETUID: u8 = 7;

#[derive(Clone, Copy, Debug, PartialEq)]
enum DataVolume {
    /// A new volume, which the engine copies from the image.
    New,
    /// It has the private files of a Redis. The numbers own the folder and the files.
    Used(u32, u32),
    ReadOnly,
}

/// How an application defines its Redis service, and what must become of it.
#[derive(Clone, Copy, Debug)]
struct ServiceShape {
    command: &'static [&'static str],
    variables: Variables<'static>,
    folder: &'static str,
    volume: DataVolume,
    user: [u32; 2],
    capabilities: &'static [u8],
    /// Whether the server demands the password `secret`.
    has_password: bool,
    runs_as: u32,
    warning: &'static str,
}

/// No options, and a volume that the image of Redis has used.
const PLAIN: ServiceShape = ServiceShape {
    command: &[],
    variables: &[],
    folder: "/data",
    volume: DataVolume::Used(999, 999),
    user: [0, 0],
    capabilities: DEFAULT_CAPABILITIES,
    has_password: false,
    runs_as: 999,
    warning: "",
};
const PROTECTED: ServiceShape = ServiceShape { has_password: true, ..PLAIN };
const OF_ROOT: ServiceShape =
    ServiceShape { volume: DataVolume::Used(0, 0), runs_as: IMAGE_USER, ..PLAIN };
const CACHE: &[&str] = &["redis-server", "--save", "", "--appendonly", "no"];

const SHAPES: &[ServiceShape] = &[
    PLAIN,
    ServiceShape { command: &["--save", "60", "1", "--loglevel", "warning"], ..PLAIN },
    ServiceShape { command: &["redis-server", "--appendonly", "yes"], ..PLAIN },
    ServiceShape { command: &["redis-server", "--requirepass", "secret"], ..PROTECTED },
    // Only root can read the secret.
    ServiceShape { variables: &[("REDIS_PASSWORD_FILE", "/secret")], ..PROTECTED },
    // Behind a shell, Redis ran as root.
    ServiceShape {
        command: &["sh", "-c", "exec valkey-server --appendonly yes --requirepass $(cat /secret)"],
        volume: DataVolume::Used(999, 0),
        ..PROTECTED
    },
    ServiceShape {
        command: &["redis-server", "/etc/redis.conf"],
        folder: "/var/lib/redis",
        capabilities: &[CAP_CHOWN, CAP_SETGID, CAP_SETUID],
        ..PLAIN
    },
    ServiceShape { capabilities: &[CAP_DAC_OVERRIDE, CAP_SETGID, CAP_SETUID], ..PLAIN },
    OF_ROOT,
    ServiceShape {
        command: &["--dir", "/store", "--appendonly", "yes"],
        folder: "/store",
        capabilities: &[CAP_CHOWN, CAP_SETGID, CAP_SETUID],
        ..OF_ROOT
    },
    ServiceShape { capabilities: &[], runs_as: 0, warning: "runs as root", ..OF_ROOT },
    ServiceShape { variables: &[("SKIP_DROP_PRIVS", "1")], runs_as: 0, ..OF_ROOT },
    ServiceShape { volume: DataVolume::Used(IMAGE_USER, IMAGE_USER), runs_as: IMAGE_USER, ..PLAIN },
    ServiceShape { volume: DataVolume::New, runs_as: IMAGE_USER, ..PLAIN },
    ServiceShape { user: [999, 999], capabilities: &[], ..PLAIN },
    ServiceShape { volume: DataVolume::New, user: [54321, 0], runs_as: 54321, ..PLAIN },
    ServiceShape {
        command: CACHE,
        volume: DataVolume::ReadOnly,
        user: [999, 999],
        warning: "cannot write to /data",
        ..PLAIN
    },
];

/// A stopped Redis, whose snapshot and append-only files have the key `old`.
fn stopped_redis() -> ServerProcess {
    let mut redis = ServerProcess::redis();
    let mut client = RawClient::connect(redis.address());
    for command in [&["SET", "old", "1"][..], &["SAVE"], &["CONFIG", "SET", "appendonly", "yes"]] {
        assert_eq!(text(&client.call(command)), "OK");
    }
    wait_until("the append-only files are written", || {
        text(&client.call(&["INFO", "persistence"])).contains("aof_rewrite_in_progress:0")
    });
    ServerProcess::kill_all([&mut redis]);
    redis
}

fn install(shape: &ServiceShape, redis: &ServerProcess) -> InstalledImage {
    let mut image = InstalledImage::new();
    (image.user, image.capabilities, image.is_read_only) = (shape.user, shape.capabilities, true);
    image.mount("/secret", "secret", 0o600);
    image.mount("/etc/redis.conf", "save 900 1\ndir /var/lib/redis\n", 0o644);
    match shape.volume {
        DataVolume::New => {}
        DataVolume::ReadOnly => image.mounts.retain(|path, _| path != shape.folder),
        DataVolume::Used(folder_owner, file_owner) => {
            image.add_volume(shape.folder, folder_owner, 0o755);
            let has_aof = shape.command.join(" ").contains("--appendonly yes");
            for name in ["dump.rdb"].into_iter().chain(has_aof.then_some("appendonlydir")) {
                let copy = image.path(shape.folder).join(name);
                stdout_of(Command::new("cp").arg("-R").arg(redis.dir().join(name)).arg(&copy));
                stdout_of(Command::new("chown").args(["-R", &file_owner.to_string()]).arg(&copy));
                stdout_of(Command::new("chmod").args(["-R", "go="]).arg(&copy));
            }
        }
    }
    image
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn each_shape_of_service_keeps_its_data() {
    // It has the keys of Redis, and its own after a restart. Its files are private.
    let redis = stopped_redis();
    for shape in SHAPES {
        println!("{shape:?}");
        let image = install(shape, &redis);
        let is_persistent = shape.volume != DataVolume::ReadOnly;
        for is_restart in [false, true] {
            let mut container = image.start(shape.variables, shape.command);
            let status = container.proc_file("status");
            let ids = format!("Uid:{}\n", format!("\t{}", shape.runs_as).repeat(4));
            assert!(status.contains(&ids), "{status}");
            assert!(shape.runs_as == 0 || status.contains("CapPrm:\t0000000000000000"), "{status}");
            let mut client =
                if shape.has_password { log_in(&image, "secret") } else { image.connect() };
            assert_eq!(setting(&mut client, "timeout"), "0");
            let has_old_key = text(&client.call(&["GET", "old"])) == "1";
            assert_eq!(has_old_key, matches!(shape.volume, DataVolume::Used(..)));
            let has_new_key = text(&client.call(&["GETSET", "new", "1"])) == "1";
            assert_eq!(has_new_key, is_restart && is_persistent);
            assert_eq!(text(&client.call(&["GET", "new"])), "1");
            assert!(!is_persistent || text(&client.call(&["SAVE"])) == "OK");
            assert!(container.stop().success());
            let log = container.log();
            assert!(log.contains(shape.warning), "{log}");
            assert_eq!(log.contains("eagledb: warning"), !shape.warning.is_empty(), "{log}");
        }
        let mut find = Command::new("find");
        find.arg(image.path(shape.folder)).args(["-type", "f", "-perm", "/o=rw"]);
        assert_eq!(stdout_of(&mut find), "");
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn only_the_files_of_the_server_change_their_owner() {
    // Not other subfolders, not the targets of links, and nothing with SKIP_FIX_PERMS. The server
    // keeps the groups of the container, except that of root.
    let mut image = InstalledImage::new();
    image.groups = vec![0, 2000];
    for folder in ["/data", "/data/other", "/data/snapshots"] {
        image.create_folder(folder, 0, 0o755);
    }
    let foreign = image.mount("/data/other/file", "", 0o600);
    symlink("/data/other", image.path("/data/backup-spool")).expect("a link");
    for link in ["/data/link", "/data/snapshots/link"] {
        symlink(&foreign, image.path(link)).expect("a link");
    }
    let owners = || {
        ["/data", "/data/snapshots", "/data/other", &foreign]
            .map(|path| fs::metadata(image.path(path)).expect("it exists").uid())
    };
    assert!(!image.run(&[("SKIP_FIX_PERMS", "1")], &[]).0);
    assert_eq!(owners(), [0; 4]);
    let status = image.start(&[], &[]).proc_file("status");
    assert!(status.contains("Groups:\t2000 10001 \n"), "{status}");
    assert_eq!(owners(), [IMAGE_USER, IMAGE_USER, 0, 0]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_container_that_cannot_use_its_volume_names_the_owner() {
    // Neither another user nor a root without capabilities can become that owner.
    let mut image = InstalledImage::new();
    image.create_folder("/data", 999, 0o750);
    chown(image.volume(), None, Some(1000)).expect("a group");
    for user in [0, 1234] {
        (image.user, image.capabilities) = ([user; 2], &[]);
        let (has_succeeded, log) = image.run(&[], &[]);
        assert!(!has_succeeded && log.contains("/data, which belongs to 999:1000"), "{log}");
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_server_keeps_the_user_of_its_last_start() {
    // The folder of a new volume belongs to another user.
    let mut image = InstalledImage::new();
    for user in [[1000, 1000], [0, 0]] {
        image.user = user;
        let mut container = image.start(&[], &[]);
        let status = container.proc_file("status");
        assert!(status.contains("Uid:\t1000\t"), "{status}");
        assert!(container.stop().success());
    }
}
