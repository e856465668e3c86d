"""Runs a program as a container runtime would: as a user, with a limit and a seccomp profile.

    confine.py PROFILE UID:GID MEMLOCK_BYTES PROGRAM [ARGUMENT]...

PROFILE has Docker's format. libseccomp compiles it, as it does for runc. Needs root.
"""

import ctypes
import json
import os
import resource
import signal
import sys

ALLOW, ERRNO = 0x7FFF0000, 0x00050000
OPERATORS = {"SCMP_CMP_NE": 1, "SCMP_CMP_EQ": 4, "SCMP_CMP_MASKED_EQ": 7}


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


def main():
    path, user, memlock, *command = sys.argv[1:]
    library = ctypes.CDLL("libseccomp.so.2")
    with open(path) as file:
        context = compile_filter(library, json.load(file))
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (int(memlock), int(memlock)))
    uid, gid = map(int, user.split(":"))
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)
    # Python ignores these, and the program would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    if library.seccomp_load(context):
        sys.exit("the kernel refuses the filter")
    os.execv(command[0], command)


main()
