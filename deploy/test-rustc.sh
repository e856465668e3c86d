#!/usr/bin/env bash
# Runs rustc for the crates of the workspace, as the RUSTC_WORKSPACE_WRAPPER of deploy/test.sh.
#
# The unit tests of a crate compile all of it a second time. Those of eagle-node run for far less
# time than the optimizer would need, and a cargo profile cannot tell them from the library.
case "${CARGO_CRATE_NAME-}: $* " in
  eagle_node:*" --test "* | eagle_shard:*" --test "*) exec "$@" -C opt-level=0 ;;
  *) exec "$@" ;;
esac
