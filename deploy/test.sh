#!/usr/bin/env bash
# Checks everything: format, lints, documentation, every test. Installs what the tests need first.
#
#   deploy/test.sh [--long] [FILTER]...
#
# --long lets the random tests hunt longer (EAGLE_LONG=1 in their environment), and tests the Debian package in a machine of its own
# (deploy/package-test.sh). FILTERs choose tests by name. The tests of processes run with io_uring, and a part of them again
# with epoll; with --long, all of them.
# A step that fails does not stop the others; the exit code is 1 if any failed. The last line counts the tests.
# The last lines name the tests that took most time, and count all.
#
# deploy/peers.sh fetches what the tests compare with, and names the variables by which they find it. Besides,
#   EAGLE_NODE_BIN      is the server under test: built as the tests are, with debug assertions and overflow checks
#   EAGLE_CACHE         is a folder for compiled dependencies, so that a new clone need not compile them again. By default
#                       it is eagledb in the user's cache folder, if there is one. Empty: no such folder
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
cd "$top"

long=
filters=()
for argument in "$@"; do
  case "$argument" in
    --long) long=1 ;;
    -h | --help) show_usage ;;
    -*) fail "unknown option '$argument': this script knows --long and test names" ;;
    *) filters+=("$argument") ;;
  esac
done

install_packages "${build_packages[@]}"
need_cargo

# What the tests compare with comes while the server is compiled.
peers=$(mktemp)
deploy/peers.sh >"$peers" &
peers_job=$!
trap 'rm -f "$peers"' EXIT

# Nothing is compiled in parts for a next time, and in few units: each unit compiles again what it inlines.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4
# All steps choose the whole workspace: for one package, cargo would compile its dependencies again with fewer features.

# The cache has what cargo built of others' crates. Cargo itself sees whether that still fits.
cache=${EAGLE_CACHE-$(d=${XDG_CACHE_HOME:-$HOME/.cache} && [ -d "$d" ] && echo "$d/eagledb" || true)}
cached=$cache/dependencies-$({ rustc -vV; cat Cargo.lock Cargo.toml; } | sha256sum | cut -c1-16)
parts=(.fingerprint build deps)
take_from_cache() {
  [ -n "$cache" ] && [ -d "$cached" ] && [ ! -e "$CARGO_TARGET_DIR/debug" ] || return 0
  say "taking compiled dependencies from $cached"
  mkdir -p "$CARGO_TARGET_DIR" && cp -a --reflink=auto "$cached" "$CARGO_TARGET_DIR/debug"
}
put_into_cache() {
  [ -n "$cache" ] && [ ! -d "$cached" ] || return 0
  local part new=$cache/dependencies-new
  say "keeping compiled dependencies in $cached"
  rm -rf "$cache"/dependencies-* && mkdir -p "$new"
  for part in "${parts[@]}"; do
    mkdir "$new/$part"
    find "$CARGO_TARGET_DIR/debug/$part" -mindepth 1 -maxdepth 1 ! -name 'eagle*' ! -name 'libeagle*' \
      -exec cp -a --reflink=auto -t "$new/$part" {} +
  done
  mv "$new" "$cached"
}
take_from_cache

export EAGLE_NODE_BIN=$CARGO_TARGET_DIR/debug/eagle-node
[ -z "$long" ] || export EAGLE_LONG=1
ulimit -Sn "$(ulimit -Hn)" # tests hold thousands of connections open

results=$(mktemp) logs=$CARGO_TARGET_DIR/test-logs
rm -rf "$logs" && mkdir -p "$logs"
computing=
# What runs in the background would go on when this script is interrupted.
clean_up() {
  [ -z "$computing" ] || pkill -P "$computing" || true
  rm -f "$peers" "$results"
}
trap clean_up EXIT
# step NAME COMMAND...: runs it and notes how it went.
step() {
  local name=$1 start=$SECONDS how=passed
  shift
  say "$name: $*"
  "$@" || how=FAILED
  echo "$how $name $((SECONDS - start))s" >>"$results"
}

profile=${long:+long} profile=${profile:-default}
processes=(--test server --test peers)
others='not (binary_id(eagle-tests::server) | binary_id(eagle-tests::peers))'
# What the epoll backend could get wrong: sockets, wake-ups, and the files of a pool. `vm::` uses both backends by itself.
epoll_part='test(/^(kill|large|lending|process|replicas|runtime|scrub|storage|tls)::/) - test(/clients_of_applications|memory_stays/)'
[ -z "$long" ] || epoll_part='all()'
# run_tests LOG THREADS OPTION...: runs tests whose names the filters choose.
run_tests() {
  local log=$1 threads=$2 none=fail
  shift 2
  [ "${#filters[@]}" -eq 0 ] || none=pass
  cargo nextest run --workspace --locked --no-tests "$none" --test-threads "$threads" "$@" \
    -- ${filters[@]+"${filters[@]}"} 2>&1 | tee "$logs/$log"
}

step format cargo fmt --all --check
# With a test target, cargo builds the server from the same compiled crates as the tests. Alone, it compiles them twice.
step server cargo build --workspace --locked --bin eagle-node --test server

check_texts() {
  step lints cargo clippy --workspace --all-targets --locked -- -D warnings
  step documentation env RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked
  step examples cargo test --workspace --doc --locked --quiet
}

if cargo nextest --version >/dev/null 2>&1; then
  # Tests of processes often wait. What they leave of the processors compiles the other tests, and checks texts.
  step programs cargo test --workspace --locked --no-run "${processes[@]}"
  {
    renice -n 19 "$BASHPID" >/dev/null
    # Only one cargo builds at a time, and the tests of processes must not wait for this one.
    for _ in $(seq 120); do grep -qs '^ *Starting' "$logs/processes" && break || sleep 1; done
    step compile cargo test --workspace --locked --no-run
    check_texts
  } >"$logs/computing" 2>&1 &
  computing=$!
  wait "$peers_job" || fail "what the tests compare with could not be fetched: see above"
  . "$peers"
  step processes run_tests processes $((2 * $(nproc))) --profile "$profile" "${processes[@]}"
  cp "$CARGO_TARGET_DIR/nextest/$profile/junit.xml" "$logs/processes.xml" 2>/dev/null || true
  EAGLE_CONF_DEFAULT_IO_BACKEND=epoll \
    step epoll run_tests epoll $((2 * $(nproc))) --profile "$profile" "${processes[@]}" -E "$epoll_part"
  renice -n 0 --pid "$computing" $(pgrep -P "$computing") >/dev/null 2>&1 || true
  wait "$computing" || true
  computing=
  cat "$logs/computing"
  step units run_tests units "$(nproc)" --profile "${long:+long-}computing" -E "$others"
  slowest=$(sed -n 's/.*<testcase name="\([^"]*\)" classname="\([^"]*\)".* time="\([0-9.]*\)".*/\3 s  \2 \1/p' \
    "$logs/processes.xml" "$CARGO_TARGET_DIR/nextest/${long:+long-}computing/junit.xml" 2>/dev/null | sort -rn | head -n 10 || true)
  # Each run has a line such as "Summary [ 12.3s] 9 tests run: 7 passed (1 slow), 2 failed, 3 skipped".
  closing=$(cat "$logs"/{units,processes,epoll} | sed -n 's/([^)]*)//g; s/^ *Summary \[[^]]*\] *//p' | tr ':,' '\n\n' | awk '
    $2 ~ /^test/ { run += $1 } $2 == "passed" { passed += $1 } $2 == "failed" || $2 == "timed" { failed += $1 }
    END { printf "%d tests run: %d passed, %d failed", run, passed, failed; exit !run }') || echo "FAILED: no test ran" >>"$results"
else
  say "cargo-nextest is missing (cargo install cargo-nextest --locked): cargo test does, without time limits"
  check_texts
  wait "$peers_job" || fail "what the tests compare with could not be fetched: see above"
  . "$peers"
  test_all() { cargo test --workspace --all-targets --locked --no-fail-fast -- ${filters[@]+"${filters[@]}"} 2>&1 | tee "$logs/tests"; }
  step tests test_all
  closing=$(awk '/^test result:/ { p += $4; f += $6 } END { if (p + f) print p " passed, " f " failed" }' "$logs/tests")
fi

# Exit code 77: this machine cannot, and it was said why.
package_test() { deploy/package-test.sh --binary "$EAGLE_NODE_BIN" || [ $? -eq 77 ]; }
[ -z "$long" ] || step package package_test

put_into_cache || say "the compiled dependencies could not be kept"

# report_skipped VARIABLE WHAT: names what the tests could not do without it.
report_skipped() { [ -n "${!1-}" ] || echo "skipped: $2" >>"$results"; }
report_skipped EAGLE_REDIS8_BIN "comparisons and replication with Redis 8.8 (install micromamba)"
report_skipped EAGLE_VALKEY9_BIN "comparisons and replication with Valkey 9.1 (install micromamba)"
report_skipped EAGLE_PROMETHEUS "checks of metrics and alerts by Prometheus"
report_skipped EAGLE_CHROMIUM "the status page in a browser"
report_skipped EAGLE_ACTIONLINT "the check of the workflow by actionlint (install micromamba)"
report_skipped EAGLE_COMPOSE "the check of compose.yaml (install micromamba)"
report_skipped EAGLE_VM_KERNEL "power cuts of a virtual machine"

[ -z "${slowest-}" ] || say "the tests that took most:"$'\n'"$slowest"
say "steps:"$'\n'"$(cat "$results")"
echo "$closing"
! grep -q '^FAILED' "$results"
