#!/usr/bin/env bash
# Qualifies a release. Run it as root.
#
#   deploy/qualify.sh            runs each part that has not passed on this commit
#   deploy/qualify.sh PART...    runs these parts
#   deploy/qualify.sh --summary  runs nothing
#
# After a fix, put `--since COMMIT` first. A part that has not run on this commit then keeps its
# latest result from COMMIT or a later one. If the fix concerns only the tests that have failed,
# add `--failed-tests` next: `tests-N`, `epoll-N` and `pmem-N` then repeat only those.
#
# Each ends with a summary of all parts. The exit code is 0 only if all have passed on a clean tree,
# and skipped nothing. Results and logs are in qualify/COMMIT of the target folder.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
cd "$top"

# Parts are small, because a fix repeats a whole part.
parts=(source tests-{1..12} epoll-{1..6} pmem-{1..6} planted-{1..6} upgrade
  group-faults-{1..4} cluster-faults-{1..4} address thread
  regressions package tarball cargo-install image chart arm64-{server,unit})
planted='test(/^planted::/)'
upgrade='test(/^(upgrade|migration::previous_release)::/)'
others="not ($planted | $upgrade)"

# These would narrow what the tests do.
unset EAGLE_SEED EAGLE_ROUNDS EAGLE_KINDS EAGLE_PLANTED EAGLE_BLESS EAGLE_CONF_DEFAULT_{IO_BACKEND,POOL}
# The fault tests print their totals, which `inject_faults` checks.
export NEXTEST_SUCCESS_OUTPUT=immediate CARGO_TERM_COLOR=never

# The commit, with a hash of what is not committed.
tree_id() {
  local changes
  changes=$(git diff --binary HEAD && git ls-files -oz --exclude-standard | xargs -0r sha256sum)
  echo "$(git rev-parse HEAD)${changes:+-dirty-$(sha256sum <<<"$changes" | cut -c1-8)}"
}

long() { EAGLE_LONG=1 deploy/test.sh --long "$@"; }

# inject_faults N TEST: the Nth quarter of 1,000 faults, with its own seeds. A round is one fault.
inject_faults() {
  EAGLE_SEED=${1}00 EAGLE_ROUNDS=250 long --steps=tests --filterset="test(/^$2/)" |
    tee "$work/output"
  # A cluster leaves out the faults that this machine cannot inject.
  grep -qx ' *250 faults' "$work/output" || fail "the test did not count 250 faults"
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
  number=${1##*-} server=$CARGO_TARGET_DIR/release/eagle-node work=$(mktemp -d)
  trap 'jobs -pr | xargs -r kill; rm -rf "$work"' EXIT
  export EAGLE_PART=$1
  case "$1" in
    source) long --steps=source,rust-version ;;
    tests-*) long --steps=tests --filterset="$others" --partition="hash:$number/12" ;;
    pmem-*) long --steps=pmem --filterset="$others" --partition="hash:$number/6" ;;
    epoll-*) long --steps=epoll --filterset="$others" --partition="hash:$number/6" ;;
    planted-*) EAGLE_PLANTED=$number/6 long --steps=tests --filterset="$planted" ;;
    upgrade) long --steps=tests,epoll --filterset="$upgrade" ;;
    group-faults-*) inject_faults "$number" failover_group::mixed::mixed_faults ;;
    cluster-faults-*) inject_faults "$number" cluster_faults::no_acknowledged_write ;;
    regressions)
      build_server
      previous=$(deploy/previous-release.sh --optimized)
      cargo run --release --locked --package eagle-bench -- regressions --eagledb "$server" \
        --previous "$previous" --json "$results/regressions.json"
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
      rm -rf "$CARGO_TARGET_DIR"/cargo-install/release/.fingerprint/eagle-*
      cd "$work"
      LIBS=-U_GNU_SOURCE RUSTFLAGS=-Cforce-unwind-tables=yes \
        cargo install --locked --git "file://$top" --rev "${id%%-*}" \
        --root "$work" --target-dir "$CARGO_TARGET_DIR/cargo-install" eagle-node
      check_serves bin/eagle-node
      ;;
    arm64-*) tests/deployments/arm64.sh --only "${1#*-}" ;;
    *)
      build_server
      "tests/deployments/$1.sh" --binary "$server"
      ;;
  esac
)

# failed_tests COMMIT PART: a filterset of its failures there, if it ran all its tests in full.
failed_tests() {
  local record=$all_results/$1/$2
  [[ $2 =~ ^(tests|epoll|pmem)- ]] && grep -qs '^FAILED' "$record" || return 0
  ! grep -qE 'skipped: |source changed' "$record" || return 0
  sed -nE '/^ +Summary \[.*\] [0-9]+ tests? run/,$ s/^ +[A-Z+ -]+ \[.*\) \S+ (\S+)$/test(=\1)/p' \
    "$record.log" | paste -sd'|'
}

record_part() {
  local start=$SECONDS log=$results/$1.log status result=FAILED notes
  local others=$others failed='' earlier
  earlier=$(commit_of "$1")
  # On the same commit, a second try would only hide a test that fails by chance.
  [[ -z $repeats_failed || $earlier = "$id" ]] || failed=$(failed_tests "$earlier" "$1")
  others=${failed:-$others}
  say "part $1"
  echo unfinished >"$results/$1"
  # Not with `||`, which would turn off `set -e` within the part.
  set +e
  run_part "$1" 2>&1 | tee "$log"
  status=$?
  set -e
  notes=$(sed -nE 's/^( *| *test .* \.\.\. )(skipped: )/    \2/p' "$log" | sort -u)
  case "$status" in
    0) if [ -z "$notes" ]; then result=passed; else result=incomplete; fi ;;
    77) result=skipped notes="    $(tail -n 1 "$log")" ;;
  esac
  [ "$(tree_id)" = "$id" ] || result=FAILED notes="    the source changed during the run"
  echo "$result $((SECONDS - start))s${notes:+$'\n'$notes}" >"$results/$1"
  [ -z "$failed" ] ||
    sed "1s/.*/    repeats only the failures on ${earlier:0:8}/" "$all_results/$earlier/$1" \
      >>"$results/$1"
}

# The latest of the accepted commits on which a part has run, or else this one.
commit_of() {
  local commit
  for commit in "$id" "${earlier_commits[@]}"; do
    if [ -f "$all_results/$commit/$1" ]; then echo "$commit" && return; fi
  done
  echo "$id"
}

result_of() { cat "$all_results/$(commit_of "$1")/$1" 2>/dev/null || echo 'not run'; }
has_passed() { [[ $(result_of "$1") = 'passed '* ]]; }

id=$(tree_id) all_results=$CARGO_TARGET_DIR/qualify earlier_commits=() repeats_failed=''
results=$all_results/$id
if [ "${1-}" = --since ]; then
  git merge-base --is-ancestor "${2-}" HEAD || fail "--since needs an ancestor of this commit"
  mapfile -t earlier_commits < <(git rev-list --topo-order --ancestry-path "$2..HEAD")
  earlier_commits+=("$(git rev-parse "$2^{commit}")")
  shift 2
  if [ "${1-}" = --failed-tests ]; then repeats_failed=1 && shift; fi
fi
case "$*" in
  -h | --help) show_usage ;;
  --summary) set -- ;;
  '') for part in "${parts[@]}"; do has_passed "$part" || set -- "$@" "$part"; done ;;
esac
for part; do
  [[ " ${parts[*]} " = *" $part "* ]] || fail "unknown part '$part': the parts are ${parts[*]}"
done
mkdir -p "$results"
for part; do record_part "$part"; done

echo "commit $id"
passed=0
for part in "${parts[@]}"; do
  printf '%-18s%-10.8s%s\n' "$part" "$(commit_of "$part")" "$(result_of "$part")"
  if has_passed "$part"; then passed=$((passed + 1)); fi
done
echo "$passed of ${#parts[@]} parts passed; the logs are in $all_results/COMMIT"
[[ $id != *-dirty-* ]] || fail "the tree has changes that are not committed"
[ "$passed" -eq "${#parts[@]}" ]
