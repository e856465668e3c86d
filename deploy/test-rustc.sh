#!/usr/bin/env bash
# Runs rustc for the crates of the workspace, as .cargo/config.toml tells cargo.
#
# The unit tests of a crate compile all of it a second time. Those of the large crates run for less
# time than the optimizer would need, and a cargo profile cannot tell them from the library.
case "${CARGO_CRATE_NAME-}: $* " in
  eagle_node:*" opt-level=1 "*"--test "* | eagle_shard:*" opt-level=1 "*"--test "*)
    exec "$@" -C opt-level=0 ;;
  *) exec "$@" ;;
esac
