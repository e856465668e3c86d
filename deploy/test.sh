#!/usr/bin/env bash
# Builds and runs the tests. It installs the packages that they need first.
#
#   deploy/test.sh [--all | --long] [FILTER]...
#
# Without an option, it runs the tests of `cargo test`, which need only the packages of the build.
# --all adds format, lints, documentation, the tests with other programs, epoll and emulated
# persistent memory. It needs cargo-nextest and micromamba.
# --long also adds the slow tests, more seeds and rounds, the tests that need root or a virtual
# machine, the Debian package, sanitizers and the oldest supported Rust. EAGLE_LONG=10 multiplies
# its seeds and rounds, and EAGLE_LONG=0 runs the usual ones: ten times the seeds of --all.
#
# With a FILTER, it only builds and runs the tests whose names contain it. --all then includes the
# slow ones, and runs all usual seeds. After the build, a step that fails does not stop the others;
# the exit code is 1 if any failed.
#
# deploy/qualify.sh divides a run with --steps=source,epoll,pmem,tests,address,thread,package,
# rust-version (any of them), and with nextest's --filterset=SET.
# EAGLE_PART names the folder of its logs.
#
# deploy/peers.sh fetches what the tests compare with, and names the variables by which they find it. Besides,
#   EAGLE_PREVIOUS_BIN  is the previous release, which --long builds from git unless this is set
#   EAGLE_CACHE         is a folder for compiled dependencies, so that a new clone need not compile them again. By default
#                       it is eagledb in the user's cache folder, if there is one. Empty: no such folder
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
cd "$top"

all='' long='' steps='' filterset=''
filters=()
for argument in "$@"; do
  case "$argument" in
    --all) all=1 ;;
    --long) all=1 long=1 ;;
    --steps=*) steps=${argument#*=} ;;
    --filterset=*) filterset=${argument#*=} ;;
    -h | --help) show_usage ;;
    -*) fail "unknown option '$argument': this script knows --all, --long and test names" ;;
    *) filters+=("$argument") ;;
  esac
done
for name in ${steps//,/ }; do
  [[ $name =~ ^(source|epoll|pmem|tests|address|thread|package|rust-version)$ ]] || fail "unknown step '$name'"
done
if [ -z "$all" ] || [ "${#filters[@]}" -gt 0 ]; then steps=${steps:-tests}; fi
is_selected() { [[ -z $steps || ,$steps, = *,$1,* ]]; }

# CI has no time for the slow tests and for all seeds. A run with a filter or with steps has.
with_slow=${long:-${all:+$steps}}
if [ -n "$with_slow" ]; then export EAGLE_ALL=1; else unset EAGLE_ALL; fi
if [ -n "$long" ]; then export EAGLE_LONG=${EAGLE_LONG:-1}; else unset EAGLE_LONG; fi
if [ -n "$long" ] && [ "${#filters[@]}" -eq 0 ]; then export EAGLE_TEST_OPT_LEVEL=1; fi
unset EAGLE_NODE_BIN

# need ADVICE COMMAND...: ends the script unless the command succeeds.
need() { "${@:2}" >/dev/null 2>&1 || fail "this run needs $1"; }
need_cargo
[ -z "$long" ] || need "root, for namespaces and mounts" test "$(id -u)" -eq 0
[ -z "$all$filterset" ] ||
  need "nextest: cargo install cargo-nextest --locked" cargo nextest --version
if is_selected source; then
  need "rustfmt: rustup component add rustfmt" cargo fmt --version
  need "clippy: rustup component add clippy" cargo clippy --version
fi
install_packages "${build_packages[@]}"
if [ -n "$all" ]; then
  peers=$(deploy/peers.sh ${long:+--long})
  eval "$peers"
fi

# may_match FILTER FOLDER...: whether the source there has the modules and the name of the filter.
may_match() {
  local filter=$1
  while [[ $filter = *::* ]]; do
    grep -rqE --include='*.rs' "mod \w*${filter%%::*}\b" "${@:2}" || return 1
    filter=${filter#*::}
  done
  grep -rqF --include='*.rs' -e "$filter" "${@:2}"
}
# Cargo would build each test program, whatever the filter.
declare -A targets=()
for filter in ${filters[@]+"${filters[@]}"}; do
  if may_match "$filter" ./*/src; then targets[--lib]=1 targets[--bins]=1; fi
  for path in ./*/tests/*.rs tests/tests/*/; do
    if may_match "$filter" "$path"; then targets[--test=$(basename "$path" .rs)]=1; fi
  done
done
[ "${#targets[@]}" -gt 0 ] || targets[--tests]=1
# For one package, cargo would compile its dependencies again with fewer features.
build=(--workspace --locked "${!targets[@]}")

# The cache has what cargo built of others' crates. Cargo itself sees whether that still fits.
cache=${EAGLE_CACHE-$(d=${XDG_CACHE_HOME:-$HOME/.cache} && [ -d "$d" ] && echo "$d/eagledb" || true)}
cached=$cache/dependencies-$({ rustc -vV; cat Cargo.lock Cargo.toml; } | sha256sum | cut -c1-16)
take_from_cache() {
  [ -n "$cache" ] && [ -d "$cached" ] && [ ! -e "$CARGO_TARGET_DIR/debug" ] || return 0
  say "taking compiled dependencies from $cached"
  mkdir -p "$CARGO_TARGET_DIR" && cp -a --reflink=auto "$cached" "$CARGO_TARGET_DIR/debug"
}
put_into_cache() {
  [ -n "$cache" ] && [ ! -d "$cached" ] || return 0
  local new=$cache/dependencies-new
  say "keeping compiled dependencies in $cached"
  rm -rf "$cache"/dependencies-*
  copy_compiled_dependencies "$CARGO_TARGET_DIR/debug" "$new"
  mv "$new" "$cached"
}
take_from_cache

results=$(mktemp) logs=$CARGO_TARGET_DIR/test-logs${EAGLE_PART:+-$EAGLE_PART}
rm -rf "$logs" && mkdir -p "$logs"
checks_job=
# What runs in the background would go on when this script is interrupted.
clean_up() {
  [ -z "$checks_job" ] || pkill -P "$checks_job" || true
  rm -f "$results"
}
trap clean_up EXIT
# step NAME COMMAND...: runs it and notes how it went.
step() {
  local name=$1 start=$SECONDS how=passed
  shift
  say "$name: $*"
  with_progress "$name" "$@" || how=FAILED
  echo "$how $name $((SECONDS - start))s" >>"$results"
}

# Process tests often wait, so there are more tests at a time than CPUs.
threads=$(($(nproc) < 8 ? 3 * $(nproc) : 24))
profile=${long:+long} profile=${profile:-default}
# The tests of --all and --long are marked as ignored. So is `record_facts`, which writes a fixture.
selection=(${all:+--include-ignored --skip record_facts} ${filters[@]+"${filters[@]}"})
if [ -n "$all" ] && [ -z "$long" ]; then
  # Test runners cannot select by the reason of a mark. `tidy::` checks that these names are unique.
  marks='long:|slow"'
  [ -z "$with_slow" ] || marks=long:
  for name in $(grep -rhEA1 "^ *#\[ignore = \"($marks)" ./*/src tests/tests |
    sed -n 's/^ *fn \(\w*\).*/\1/p'); do
    selection+=(--skip "$name")
  done
fi
processes='(binary_id(eagle-tests::server) | binary_id(eagle-tests::peers))'
# What the epoll backend could get wrong: sockets, wake-ups, and the files of a pool.
epoll_part='test(/^(large|lending|process|replicas|runtime|scrub|storage|tls)::/) - test(/clients_of_applications|memory_stays/)'
[ -z "$long" ] || epoll_part='not test(memcheck)'
pmem_part='test(/^(cache|restart|storage|transfers)::|no_name_or_limit/) - test(/after_any_round|no_reason_to/)'
# The previous release does not know that mode, and a rewind needs ordinary files.
[ -z "$long" ] || pmem_part='not test(/^(upgrade|migration::previous_release|vm)::|rew(i|ou)nd|checkers::|failing_calls::/)'

# With the list of programs, nextest does not wait for the cargo that runs the lints.
list_programs() {
  cargo nextest list "${build[@]}" --list-type binaries-only --message-format json >"$logs/programs.json"
}
# run_tests LOG FILTERSET: runs those of the selected tests that are in the set. Of those that pass,
# it shows every fiftieth with its number.
run_tests() {
  local none=fail status=0
  [ "${#filters[@]}" -eq 0 ] || none=pass
  cargo nextest run --binaries-metadata "$logs/programs.json" --profile "$profile" --no-tests "$none" \
    --test-threads "$threads" --status-level pass \
    -E "$2${filterset:+ & ($filterset)}" -- ${selection[@]+"${selection[@]}"} 2>&1 |
    tee "$logs/$1.log" | sed -uE '/^ +PASS /{/[05]0\/[0-9]+\)/!d}' || status=$?
  cp "$top/target/nextest/$profile/junit.xml" "$logs/$1.xml" 2>/dev/null || true
  return "$status"
}
run_tests_without_nextest() {
  cargo test "${build[@]}" --no-fail-fast -- --test-threads "$threads" \
    ${selection[@]+"${selection[@]}"} 2>&1 | tee "$logs/tests.log"
}
check_source() {
  is_selected source || return 0
  step format cargo fmt --all --check
  step lints cargo clippy --workspace --all-targets --locked -- -D warnings
  step documentation env RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked
  step examples cargo test --workspace --doc --locked --quiet
}
# optional COMMAND...: exit code 77 means that this machine cannot, and the command has said why.
optional() { "$@" || { [ $? -eq 77 ] && echo "skipped: $1" >>"$results"; }; }

step build cargo test --no-run "${build[@]}"
! grep -q ^FAILED "$results" || fail "the build has failed: see above"
if [ -n "$long" ] && [ -z "${EAGLE_PREVIOUS_BIN-}" ]; then
  EAGLE_PREVIOUS_BIN=$(deploy/previous-release.sh) || echo "FAILED: the build of the previous release" >>"$results"
  export EAGLE_PREVIOUS_BIN
fi

if cargo nextest --version >/dev/null 2>&1; then
  step list list_programs
  check_source >"$logs/checks" 2>&1 &
  checks_job=$!
  ! is_selected epoll ||
    EAGLE_CONF_DEFAULT_IO_BACKEND=epoll step epoll run_tests epoll "$processes & ($epoll_part)"
  ! is_selected pmem ||
    EAGLE_CONF_DEFAULT_POOL=dax-emulated step pmem run_tests pmem "$processes & ($pmem_part)"
  ! is_selected tests || step tests run_tests tests 'all()'
  # The random tests within a crate have one seed, which is 1 by default.
  for seed in $(seq 2 "${EAGLE_LONG:-1}"); do
    is_selected tests || break
    EAGLE_SEED=$seed step "seed-$seed" run_tests "seed-$seed" 'not package(eagle-tests)'
  done
  wait "$checks_job" || echo "FAILED: the checks of the source were interrupted" >>"$results"
  checks_job=
  cat "$logs/checks"
  slowest=$(sed -n 's/.*<testcase name="\([^"]*\)" classname="\([^"]*\)".* time="\([0-9.]*\)".*/\3 s  \2 \1/p' \
    "$logs/tests.xml" 2>/dev/null | sort -rn | head -n 10 || true)
  # Each run has a line such as "Summary [ 12.3s] 9 tests run: 7 passed (1 slow), 2 failed, 3 skipped".
  closing=$(cat "$logs"/*.log 2>/dev/null | sed -n 's/([^)]*)//g; s/^ *Summary \[[^]]*\] *//p' | tr ':,' '\n\n' | awk '
    $2 ~ /^test/ { run += $1 } $2 == "passed" { passed += $1 } $2 == "failed" || $2 == "timed" { failed += $1 }
    END { printf "%d tests run: %d passed, %d failed", run, passed, failed; exit !run }') ||
    if is_selected tests || is_selected epoll || is_selected pmem; then echo "FAILED: no test ran" >>"$results"; fi
else
  step tests run_tests_without_nextest
  closing=$(awk '/^test result:/ { p += $4; f += $6 } END { print p + 0 " passed, " f + 0 " failed"; exit !(p + f) }' \
    "$logs/tests.log") || echo "FAILED: no test ran" >>"$results"
fi

if [ -n "$long" ]; then
  for sanitizer in address thread; do
    # The sizes of a long run would time out on so slow a server.
    ! is_selected $sanitizer || step $sanitizer env -u EAGLE_LONG tests/checkers/run.sh $sanitizer
  done
  ! is_selected package ||
    step package optional deploy/package-test.sh --binary "$CARGO_TARGET_DIR/debug/eagle-node-tested"
  ! is_selected rust-version || step rust-version optional deploy/check-rust-version.sh
fi

[ "${#filters[@]}" -gt 0 ] || put_into_cache || say "the compiled dependencies could not be kept"

[ -z "${slowest-}" ] || say "the tests that took most:"$'\n'"$slowest"
say "steps:"$'\n'"$(cat "$results")"
[ -n "$all" ] || say "deploy/test.sh --all adds the lints, the comparisons with Redis and Valkey, client libraries,
    applications and epoll; --long adds the slow tests and more seeds"
echo "$closing"
! grep -q '^FAILED' "$results"
