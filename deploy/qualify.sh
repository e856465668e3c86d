#!/usr/bin/env bash
# Qualifies a release. Run it as root.
#
#   deploy/qualify.sh            runs each part that has neither passed nor failed on this commit
#   deploy/qualify.sh PART...    runs these parts
#   deploy/qualify.sh --summary  runs nothing
#
# Each ends with a summary of all parts. The exit code is 0 only if all have passed on a clean tree,
# and skipped nothing. Results and logs are in qualify/COMMIT of the target folder.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
cd "$top"

# The emulators each use one CPU for long, so they run beside the other parts. `regressions`
# measures, so it runs alone.
emulated=(arm64 image)
parts=("${emulated[@]}" tests source known-faults upgrade swarm failing-calls package tarball
  cargo-install chart address thread epoll pmem regressions)
upgrade='test(/^(upgrade|migration::previous_release)::/)'
failing_calls='test(/^failing_calls::each_call_of/)'
# These check the tests, not the server, so they are left to `deploy/test.sh --long`.
controls='test(/each_mutation_is_detected|the_same_faults_lose_writes/)'
others="not ($upgrade | $failing_calls | $controls)"

# These could narrow the tests, repeat a failed one, or name another program.
for name in ${!EAGLE_*} ${!NEXTEST_*}; do [ "$name" = EAGLE_CACHE ] || unset "$name"; done
# A test that passes may print what it has skipped.
export NEXTEST_SUCCESS_OUTPUT=immediate CARGO_TERM_COLOR=never
# A commit is built once, as in CI.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4

# The commit, with a hash of what is not committed.
tree_id() {
  local commit changes
  commit=$(git rev-parse HEAD) || fail "git cannot read this clone"
  changes=$(git diff --binary HEAD && git ls-files -oz --exclude-standard | xargs -0r sha256sum)
  echo "$commit${changes:+-dirty-$(sha256sum <<<"$changes" | cut -c1-8)}"
}

# The tests and privileges of --long, with only the usual seeds and rounds.
long() {
  local previous
  previous=$(deploy/previous-release.sh --optimized)
  EAGLE_LONG=0 EAGLE_PREVIOUS_BIN=$previous deploy/test.sh --long "$@"
}

# with_tracefs COMMAND...: system calls are counted through it, and containers do not mount it.
with_tracefs() {
  unshare --mount sh -c 'mountpoint -q "$0" || mount -t tracefs tracefs "$0"; exec "$@"' \
    /sys/kernel/tracing "$@"
}

# check_serves PROGRAM: it stores a key in the current folder, and stops without an error.
check_serves() {
  install_packages redis-tools
  local cli=(timeout 60 redis-cli -s "$PWD/socket")
  mkdir data
  timeout -k 10 300 "$1" --port 0 --admin-port 0 --unixsocket "$PWD/socket" --dir data &
  until [ "$("${cli[@]}" SET key value 2>&1)" = OK ]; do
    kill -0 $! || fail "$1 did not serve"
    sleep 0.2
  done
  [ "$("${cli[@]}" GET key)" = value ] || fail "$1 lost a key"
  "${cli[@]}" SHUTDOWN
  wait $!
}

run_part() (
  set -e
  server=$CARGO_TARGET_DIR/release/eagle-node work=$(mktemp -d)
  trap 'jobs -pr | xargs -r kill; rm -rf "$work"' EXIT
  export EAGLE_PART=$1
  case "$1" in
    source) long --steps=source,rust-version ;;
    known-faults)
      list=$(sed -n '/^const KNOWN_FAULTS/{:next; p; /;$/q; n; b next}' tests/tests/swarm/recipe.rs)
      [[ $list = *'= &[];' ]] || fail "the swarm test still avoids known faults:"$'\n'"$list"
      ;;
    tests) long --steps=tests --filterset="$others" ;;
    epoll | pmem) deploy/test.sh --all --steps="$1" ;;
    upgrade) long --steps=tests,epoll --filterset="$upgrade" ;;
    # Four CPU hours, and at least the time after which all commands and marks must be reached.
    swarm)
      previous=$(deploy/previous-release.sh --optimized)
      EAGLE_PREVIOUS_BIN=$previous deploy/swarm.sh $(($(nproc) < 8 ? 240 / $(nproc) : 30))
      ;;
    failing-calls) EAGLE_ROUNDS=4 long --steps=tests --filterset="$failing_calls" ;;
    regressions)
      build_server
      previous=$(deploy/previous-release.sh --optimized)
      with_tracefs cargo run --release --locked --package eagle-bench -- regressions \
        --eagledb "$server" --previous "$previous" --json "$results/regressions.json"
      ;;
    package | address | thread) long --steps="$1" ;;
    tarball)
      build_server
      tar -xf "$(deploy/package.sh --only tarball --binary "$server")" -C "$work"
      cd "$work"
      check_serves eagledb-*/bin/eagle-node
      ;;
    cargo-install)
      install_packages "${build_packages[@]}"
      need_cargo
      # Otherwise cargo installs what it has built from another commit.
      rm -rf "$CARGO_TARGET_DIR"/cargo-install/release/build/eagle-*
      cd "$work"
      LIBS=-U_GNU_SOURCE cargo install --locked --git "file://$top" --rev "${id%%-*}" \
        --root "$work" --target-dir "$CARGO_TARGET_DIR/cargo-install" eagle-node
      check_serves bin/eagle-node
      ;;
    *)
      build_server
      "tests/deployments/$1.sh" --binary "$server"
      ;;
  esac
)

result_of() { cat "$results/$1" 2>/dev/null || echo 'not run'; }
has_result() { [[ $(result_of "$1") = "$2 "* ]]; }

record_part() {
  local start=$SECONDS log=$results/$1.log status result=FAILED notes
  # A second attempt would hide a test that fails by chance.
  if has_result "$1" FAILED; then say "part $1 has failed on this commit: see $log" && return; fi
  say "part $1"
  echo unfinished >"$results/$1"
  # Not with `||`, which would turn off `set -e` within the part.
  set +e
  run_part "$1" </dev/null {run_lock}<&- 2>&1 | tee "$log"
  status=$?
  set -e
  notes=$(sed -nE 's/^( *| *test .* \.\.\. )(skipped: |not measured: )/    \2/p' "$log" | sort -u)
  case "$status" in
    0) if [[ $notes = *'skipped: '* ]]; then result=incomplete; else result=passed; fi ;;
    77) result=skipped notes="    $(tail -n 1 "$log")" ;;
  esac
  [ "$(tree_id)" = "$id" ] || result=unfinished notes="    the source changed during the run"
  echo "$result $((SECONDS - start))s${notes:+$'\n'$notes}" >"$results/$1"
}

record_parts() { for part; do record_part "$part"; done; }

id=$(tree_id)
results=$CARGO_TARGET_DIR/qualify/$id
case "$*" in
  -h | --help) show_usage ;;
  --summary) set -- ;;
  '') for part in "${parts[@]}"; do has_result "$part" passed || set -- "$@" "$part"; done ;;
esac
slow=() rest=() alone=()
for part; do
  [[ " ${parts[*]} " = *" $part "* ]] || fail "unknown part '$part': the parts are ${parts[*]}"
  if [[ " ${emulated[*]} " = *" $part "* ]]; then slow+=("$part")
  elif [ "$part" = regressions ]; then alone+=("$part")
  else rest+=("$part")
  fi
done
mkdir -p "$results"
# Two runs would overwrite each other's results.
exec {run_lock}<"$results"
[ $# -eq 0 ] || flock --nonblock "$run_lock" || fail "another run is qualifying this commit"
# A job in the background would ignore Ctrl-C, which both sides of a pipeline get.
record_parts "${slow[@]}" >&2 | record_parts "${rest[@]}"
record_parts "${alone[@]}"

echo "commit $id"
passed=0
for part in "${parts[@]}"; do
  printf '%-18s%s\n' "$part" "$(result_of "$part")"
  if has_result "$part" passed; then passed=$((passed + 1)); fi
done
echo "$passed of ${#parts[@]} parts passed; the logs are in $results"
[[ $id != *-dirty-* ]] || fail "the tree has changes that are not committed"
[ "$passed" -eq "${#parts[@]}" ]
