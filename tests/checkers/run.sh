#!/usr/bin/env bash
# Runs tests under a checker. It installs what that needs first.
#
#   tests/checkers/run.sh memcheck | address | thread | coverage [FILTER]...
#
# memcheck is Valgrind's. address and thread build the server with that sanitizer. coverage lists
# the lines that the tests never reach. A FILTER selects other tests than the usual ones.
#
# Builds and reports are in checkers/NAME of the target folder. EAGLE_SERVER_TESTS names the test
# program `server`, if it is built already.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/install.sh"
cd "$top"
case "${1-}" in
  memcheck | address | thread | coverage) checker=$1 && shift ;;
  -h | --help) show_usage ;;
  *) fail "name a checker: memcheck, address, thread or coverage" ;;
esac
need_cargo
install_packages "${build_packages[@]}"
folder=$CARGO_TARGET_DIR/checkers/$checker reports=$CARGO_TARGET_DIR/checkers/$checker/reports
rm -rf "$reports" && mkdir -p "$reports"

# Concurrent clients on several shards, with crashes and replicas.
sanitized_tests=(checkers::a_mixed_load lending::concurrent moves::moved_clients transfers::no_money
  stalled_readers::)
random_tests=(consensus:: corruption:: crash:: durability:: formation:: holds::synced
  linearizability:: replica_link:: replication_stream:: socket_bytes:: dies_with_a no_fault_during
  slots_move_without_a_loss failover::power_loss)

rustc_field() { rustc -vV | sed -n "s/^$1: //p"; }

# conda_package NAME VERSION: installs a package of conda-forge, and prints its folder.
conda_package() {
  local prefix=$CARGO_TARGET_DIR/checkers/$1-$2
  [ -d "$prefix/lib" ] ||
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
      "$1=$2" >&2 || fail "this needs micromamba, or: rustup component add $1"
  echo "$prefix"
}

instrumented_cargo() {
  EAGLE_CHECKER=$checker RUSTC_WORKSPACE_WRAPPER=$top/tests/checkers/rustc.sh \
    with_progress building cargo "$1" --locked --target-dir "$folder" "${@:2}"
}

# Takes the compiled dependencies from the ordinary build.
copy_dependencies() {
  [ -d "$folder/debug" ] || [ ! -d "$CARGO_TARGET_DIR/debug" ] ||
    copy_compiled_dependencies "$CARGO_TARGET_DIR/debug" "$folder/debug"
}

# ThreadSanitizer must see all synchronization, so the standard library is instrumented too.
build_for_threads() {
  local sysroot name options=(--config profile.dev.opt-level=0) path=lib/rustlib/src/rust/library
  sysroot=$(rustc --print sysroot)
  [ -d "$sysroot/$path" ] || sysroot=$(conda_package rust-src "$(rustc_field release)")
  for name in core alloc std crc32fast memchr ring xxhash-rust; do
    options+=(--config "profile.dev.package.$name.opt-level=1")
  done
  RUSTC_BOOTSTRAP=1 RUSTFLAGS='-Zsanitizer=thread -Zub-checks=no' \
    __CARGO_TESTS_ONLY_SRC_ROOT=$sysroot/$path instrumented_cargo build --package eagle-node \
    -Zbuild-std=std,panic_unwind --target "$(rustc_field host)" "${options[@]}"
}

run_server_tests() {
  local program=(cargo test --workspace --locked --test server --)
  [ -z "${EAGLE_SERVER_TESTS-}" ] || program=(env -C tests "$EAGLE_SERVER_TESTS")
  "${program[@]}" --include-ignored --test-threads 1 "$@" | tee "$folder/tests.log" &&
    grep -q '^test result: ok. [1-9]' "$folder/tests.log"
}

# run_sanitized SERVER FILTER...: reports go to files, because most tests kill their servers.
run_sanitized() {
  local status=0 options="log_path=$reports/report"
  command -v llvm-symbolizer >/dev/null || install_packages llvm
  export EAGLE_NODE_BIN=$1 EAGLE_ONLY_MALLOC=1 ASAN_OPTIONS="$options detect_leaks=0"
  # By default, each wake-up through a descriptor would count as synchronization, and hide races.
  export TSAN_OPTIONS="$options io_sync=0"
  run_server_tests "${@:2}" || status=$?
  ! grep -rE 'SUMMARY|ERROR|FATAL|CHECK failed' "$reports" || fail "see the reports in $reports"
  return "$status"
}

measure_coverage() {
  local tools programs status=0 tests=(test --workspace --test model --test server)
  tools=$(rustc --print target-libdir)/../bin
  [ -x "$tools/llvm-cov" ] || tools=$(conda_package llvm-tools "$(rustc_field 'LLVM version')")/bin
  mapfile -t programs < <(instrumented_cargo "${tests[@]}" --no-run --message-format json |
    sed -nE 's/.*"executable":"([^"]*(model-|node-tested)[^"/]*)".*/--object=\1/p')
  LLVM_PROFILE_FILE=$reports/%m%c.profraw instrumented_cargo "${tests[@]}" --no-fail-fast -- "$@" ||
    status=$?
  "$tools/llvm-profdata" merge --sparse "$reports"/*.profraw --output "$reports/profile"
  "$tools/llvm-cov" show "${programs[@]}" --instr-profile "$reports/profile" \
    --show-instantiations=false --output-dir "$reports" --sources eagle-*/src
  say "the count of each line is in $reports/coverage, and a summary in $reports/index.txt"
  return "$status"
}

case "$checker" in
  memcheck)
    install_packages valgrind
    run_server_tests checkers::memcheck
    ;;
  address)
    copy_dependencies
    instrumented_cargo build --workspace --bin eagle-node
    run_sanitized "$folder/debug/eagle-node" "${@:-${sanitized_tests[@]}}"
    ;;
  thread)
    build_for_threads
    run_sanitized "$folder/$(rustc_field host)/debug/eagle-node" "${@:-${sanitized_tests[@]}}"
    ;;
  coverage)
    copy_dependencies
    measure_coverage "${@:-${random_tests[@]}}"
    ;;
esac
