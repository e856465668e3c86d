#!/usr/bin/env bash
# Runs fresh worlds of the random test of the whole server. tests/swarm.md explains it.
#
#   deploy/swarm.sh MINUTES [PROGRAM]
#
# PROGRAM is any build of the server. The default is the test build of this folder.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"

case "${1-}" in -h | --help) show_usage ;; esac
[[ ${1-} =~ ^[0-9]+$ && $# -le 2 ]] || fail "give the minutes, and optionally a program"
export EAGLE_SWARM_SECONDS=$((10#$1 * 60))
if [ $# -eq 2 ]; then
  [ -x "$2" ] || fail "'$2' is no program"
  EAGLE_NODE_BIN=$(realpath "$2")
  export EAGLE_NODE_BIN
fi

cd "$top"
install_packages "${build_packages[@]}"
need_cargo
peers=$(deploy/peers.sh)
eval "$peers"
exec cargo test --workspace --locked --test swarm fresh_worlds -- --ignored --nocapture
