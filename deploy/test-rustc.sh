#!/usr/bin/env bash
# Runs rustc for the crates of the workspace, as .cargo/config.toml tells cargo.
#
# A cargo profile cannot tell the test programs of a package from each other, or from its library.
# In the quick run, those below run for less time than the optimizer would need. With all seeds and
# the slow tests, the simulators and the shard's unit tests repay it, so deploy/test.sh sets
# EAGLE_TEST_OPT_LEVEL then. Cargo does not see that variable, so it causes no rebuild.
# The swarm test is always optimized, because its power depends on its speed.
case "${CARGO_PKG_NAME-}/${CARGO_CRATE_NAME-}: $* " in
  *" opt-level="[23]" "*) ;;
  eagle-node/*" --test "* | */eagle_tests:*" --test "*) set -- "$@" -C opt-level=0 ;;
  eagle-tests/swarm:*) set -- "$@" -C opt-level=1 -C debug-assertions=on ;;
  eagle-shard/*" --test "* | eagle-tests/eagle_tests:* | eagle-tests/model:*)
    set -- "$@" -C "opt-level=${EAGLE_TEST_OPT_LEVEL-0}" -C debug-assertions=on ;;
esac
exec "$@"
