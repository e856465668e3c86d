#!/usr/bin/env bash
# Runs rustc for the crates of the workspace in the builds of run.sh. Flags in RUSTFLAGS would make
# cargo compile all dependencies again.
case "$EAGLE_CHECKER/${CARGO_CRATE_NAME-}" in
  */ | */build_script_build) exec "$@" ;;
  address/*)
    export RUSTC_BOOTSTRAP=1
    # Shared generic functions would come from the dependencies, which are not instrumented.
    set -- "$@" -Zsanitizer=address -Zshare-generics=no -Zub-checks=no
    # It cannot follow a `longjmp` on a fiber's stack. Calls compile faster than inline checks.
    set -- "$@" -Cllvm-args=-asan-stack=0 -Cllvm-args=-asan-instrumentation-with-call-threshold=0 ;;
  coverage/*)
    # The counters are in a mapped file, so that they survive `kill -9`.
    set -- "$@" -Cinstrument-coverage -Cllvm-args=-runtime-counter-relocation ;;
esac
exec "$@" -Copt-level=0 -Cdebug-assertions=on
