"""Runs a program as a container runtime would. Needs root.

    confine.py SPEC PROGRAM [ARGUMENT]...

SPEC is a JSON object:

    root, read_only   the folder that becomes /, into which this machine's programs are mounted
    mounts            for each path in the container, its source and whether it is read-only
    user, groups      [UID, GID], and the supplementary groups
    capabilities      the numbers of those that root keeps
    profile           a seccomp profile in Docker's format. libseccomp compiles it, as for runc
    memlock, workdir, variables
"""

import ctypes
import json
import os
import resource
import signal
import sys

ALLOW, ERRNO = 0x7FFF0000, 0x00050000
OPERATORS = {"SCMP_CMP_NE": 1, "SCMP_CMP_EQ": 4, "SCMP_CMP_MASKED_EQ": 7}
CLONE_NEWNS, PR_CAPBSET_DROP = 0x20000, 24
MS_RDONLY, MS_REMOUNT, MS_BIND, MS_REC, MS_PRIVATE = 1, 0x20, 0x1000, 0x4000, 0x40000
SYSTEM_PATHS = """/bin /lib /lib64 /usr/bin /usr/lib /usr/lib64 /usr/share /etc/alternatives
    /proc /sys /dev/null /dev/urandom""".split()

libc = ctypes.CDLL(None, use_errno=True)


class Comparison(ctypes.Structure):
    """libseccomp's struct scmp_arg_cmp."""

    _fields_ = [
        ("index", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("value", ctypes.c_uint64),
        ("second_value", ctypes.c_uint64),
    ]


def action(name, errno):
    return ctypes.c_uint32({"SCMP_ACT_ALLOW": ALLOW, "SCMP_ACT_ERRNO": ERRNO | errno}[name])


def compile_filter(library, profile):
    library.seccomp_init.restype = ctypes.c_void_p
    default = action(profile["defaultAction"], profile["defaultErrnoRet"])
    context = ctypes.c_void_p(library.seccomp_init(default))
    for rule in profile["syscalls"]:
        comparisons = [
            Comparison(arg["index"], OPERATORS[arg["op"]], arg["value"], arg.get("valueTwo", 0))
            for arg in rule.get("args", [])
        ]
        array = (Comparison * len(comparisons))(*comparisons)
        result = action(rule["action"], rule.get("errnoRet", 1))
        for name in rule["names"]:
            number = library.seccomp_syscall_resolve_name(name.encode())
            # A negative number is a call that this architecture or this libseccomp lacks.
            if number >= 0 and library.seccomp_rule_add_array(context, result, number, len(array), array):
                sys.exit(f"libseccomp refuses the rule for {name}")
    return context


def check(result, subject):
    if result:
        sys.exit(f"{subject}: {os.strerror(ctypes.get_errno())}")


def mount(source, target, flags):
    check(libc.mount(source.encode(), target.encode(), None, ctypes.c_ulong(flags), None), target)


def enter_root(spec):
    """Changes the root folder. No other process sees the mounts."""
    root = spec["root"]
    check(libc.unshare(CLONE_NEWNS), "unshare")
    mount("", "/", MS_REC | MS_PRIVATE)
    mount(root, root, MS_BIND)
    system = {path: (path, True) for path in SYSTEM_PATHS if os.path.exists(path)}
    for path, (source, is_read_only) in sorted({**system, **spec["mounts"]}.items()):
        target = root + path
        os.makedirs(target if os.path.isdir(source) else os.path.dirname(target), exist_ok=True)
        if not os.path.exists(target):
            open(target, "w").close()
        mount(source, target, MS_BIND | MS_REC)
        if is_read_only:
            mount("", target, MS_BIND | MS_REMOUNT | MS_RDONLY)
    if spec["read_only"]:
        mount("", root, MS_BIND | MS_REMOUNT | MS_RDONLY)
    os.chroot(root)
    os.chdir(spec["workdir"])


def main():
    spec, command = json.loads(sys.argv[1]), sys.argv[2:]
    library = ctypes.CDLL("libseccomp.so.2")
    with open(spec["profile"]) as file:
        context = compile_filter(library, json.load(file))
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (spec["memlock"], spec["memlock"]))
    os.umask(0o022)
    enter_root(spec)
    with open("/proc/sys/kernel/cap_last_cap") as file:
        for capability in set(range(int(file.read()) + 1)) - set(spec["capabilities"]):
            check(libc.prctl(PR_CAPBSET_DROP, ctypes.c_ulong(capability)), "prctl")
    uid, gid = spec["user"]
    os.setgroups(spec["groups"])
    os.setgid(gid)
    os.setuid(uid)
    # Python ignores these, and the program would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    if library.seccomp_load(context):
        sys.exit("the kernel refuses the filter")
    os.execve("/usr/bin/env", ["env", *command], spec["variables"])


main()
