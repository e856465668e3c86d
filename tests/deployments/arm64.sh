#!/usr/bin/env bash
# Builds EagleDB for arm64 on x86-64, and tests it under qemu-user: each architecture opens the data
# folder of the other, and then the unit tests run.
#
#   tests/deployments/arm64.sh [--binary PATH] [--only build|server|unit] [FILTER]...
#
# --binary names a server for x86-64; without it, one is built. FILTERs choose unit tests by name,
# also the slow ones, which take several minutes each in the emulator.
# The exit code is 0 if all checks pass, 1 if one fails, and 77 if this machine cannot run them.
#
# qemu-user has no io_uring, and keeps the host's page size and memory ordering. Only an arm64
# machine can test those.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/install.sh"

binary='' only='' filters=()
while [ $# -gt 0 ]; do
  case "$1" in
    --binary) binary=$(realpath -e "${2:?--binary needs a path}"); shift ;;
    --only) only=${2:?--only needs a part}; shift ;;
    -h | --help) show_usage ;;
    -*) fail "unknown option '$1': this script knows --binary, --only and test names" ;;
    *) filters+=("$1") ;;
  esac
  shift
done
[[ $only =~ ^(|build|server|unit)$ ]] || fail "--only takes build, server or unit"
cd "$top"

skip() { echo "skipped: $*"; exit 77; }
[ "$(uname -m)" = x86_64 ] || skip "the cross build needs x86-64; on arm64, run deploy/test.sh"
grep -qsx ID=debian /etc/os-release || skip "the cross compiler and its libraries need Debian"
command -v micromamba >/dev/null || skip "QEMU and Rust for arm64 need micromamba"
need_cargo
nextest=$(command -v cargo-nextest) || skip "the unit tests need cargo-nextest"

target=aarch64-unknown-linux-gnu
cross=$CARGO_TARGET_DIR/arm64
rust_version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
rust=$cross/rust-$rust_version
libraries=$cross/root/usr/lib/aarch64-linux-gnu
# Debian 12's QEMU takes 6 MB for each GiB of address space, of which a server reserves thousands.
qemu_version=10.2.2
emulator=$cross/qemu-$qemu_version
qemu=$emulator/bin/qemu-execve-aarch64
# The options are variables, so that they also apply to the processes that a unit test starts.
export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu QEMU_SET_ENV=LD_LIBRARY_PATH=$libraries
# Graviton 2 and Ampere Altra. The default CPU has pointer authentication, which is slow to emulate.
export QEMU_CPU=neoverse-n1

scratch=$(mktemp -d)
trap 'status=$?; rm -rf "$scratch"; exit $((status != 0))' EXIT

# Unpacks the libraries with separate package lists, so that the system gets no second architecture.
fetch_libraries() (
  # The lock of `install_packages`: in Debian's containers, an update empties the system's cache.
  exec 9<"$top/deploy"
  flock 9
  mkdir -p "$scratch"/apt/{lists/partial,cache}
  cd "$scratch/apt"
  touch status
  options=(-qq -o "Dir::State::lists=$PWD/lists" -o "Dir::State::status=$PWD/status"
    -o "Dir::Cache=$PWD/cache" -o APT::Architecture=arm64 -o APT::Architectures=arm64)
  apt-get "${options[@]}" update
  apt-get "${options[@]}" download libhwloc-dev libhwloc15 libudev-dev libudev1 libcap2
  for package in ./*.deb; do dpkg-deb -x "$package" root; done
  mv root "$cross/root"
)

install_tools() {
  local create=(micromamba create --quiet --yes --override-channels --channel conda-forge)
  install_packages "${build_packages[@]}" gcc-aarch64-linux-gnu libc6-dev-arm64-cross \
    python3-redis
  mkdir -p "$cross"
  [ -d "$cross/root" ] || fetch_libraries
  [ -x "$qemu" ] || "${create[@]}" --prefix "$emulator" "qemu-execve-aarch64=$qemu_version"
  [ -d "$rust/lib/rustlib/$target" ] || "${create[@]}" --no-deps --prefix "$rust" \
    {rust,rust-std-{x86_64,aarch64}-unknown-linux-gnu}="$rust_version"
}

# for_arm64 COMMAND...: runs it with the cross toolchain.
for_arm64() {
  local prefix=CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU
  env RUSTC_WORKSPACE_WRAPPER= PATH="$rust/bin:$PATH" CARGO_TARGET_DIR="$cross/target" \
    CARGO_INCREMENTAL=0 PKG_CONFIG_ALLOW_CROSS=1 \
    "${prefix}_LINKER=aarch64-linux-gnu-gcc" "${prefix}_RUNNER=$qemu" \
    "${prefix}_RUSTFLAGS=-L $libraries -C link-arg=-Wl,-rpath-link,$libraries" "$@"
}

selection=(--locked --target "$target" --package=eagle-{resp,pmem,shard,node})
install_tools
with_progress "building for arm64" for_arm64 cargo build "${selection[@]}" --bins --tests
echo "passed: the server and the unit tests build for arm64"

if [[ $only =~ ^(|server)$ ]]; then
  if [ -z "$binary" ]; then
    build_server
    binary=$CARGO_TARGET_DIR/release/eagle-node
  fi
  /usr/bin/python3 -u tests/deployments/arm64_folders.py "$scratch" "$binary" \
    "$qemu" "$cross/target/$target/debug/eagle-node"
fi

if [[ $only =~ ^(|unit)$ ]]; then
  # qemu-user has no io_uring, and ignores MADV_POPULATE_READ. Its /proc/self/maps lists adjacent
  # mappings that the kernel has merged. It reports a crash on the program's standard error.
  unsupported=(::on_io_uring:: operations_that_overflow_the_queue_all_complete
    populating_an_unreadable_page_is_an_error adjacent_reused_extents_share_a_mapping
    scattered_reuse_stays_below_the_limit_on_mappings this_machine_can_start_a_core
    a_failed_page_fault_is_reported a_crash_of_the_reporting_thread a_blocked_reporter_is_aborted)
  echo "not run under qemu-user: ${unsupported[*]}"
  [ "${#filters[@]}" -gt 0 ] ||
    echo "not measured: the slow unit tests, and those that qemu-user cannot run"
  for_arm64 env QEMU_EXECVE="$qemu" "$nextest" nextest run "${selection[@]}" --lib \
    -E "not test(/$(IFS='|' && echo "${unsupported[*]}")/)" \
    -- ${filters[0]+--include-ignored --skip record_facts} "${filters[@]}"
  echo "passed: the unit tests on arm64${filters[*]:+ that match ${filters[*]}}"
fi
