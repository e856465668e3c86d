#!/usr/bin/env bash
# Writes all generated files again. Read `git diff` afterwards.
#
#   deploy/generate.sh
#
# These are eagledb.conf, the manual's tables of commands, directives, metrics and formats, the
# Kubernetes manifests, the replies of Redis and Valkey in the transcripts, and the fixtures of new
# formats. The fixtures of a released format stay. It needs what `deploy/test.sh --all` needs.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
cd "$top"
case "${1-}" in
  '') ;;
  -h | --help) show_usage ;;
  *) fail "this script takes no arguments" ;;
esac

peers=$(deploy/peers.sh)
eval "$peers"
deploy/kubernetes/generate.sh
# With EAGLE_BLESS, these tests write the files that they otherwise check.
EAGLE_BLESS=1 deploy/test.sh --all the_readme_shows_the_table tidy::formats:: pool_file:: \
  backup::stored:: manual::reference:: transcripts::{a_real_redis,redis_8,valkey}_answers
config=$("$CARGO_TARGET_DIR/debug/eagle-node-tested" generate config)
printf '%s\n' "$config" >deploy/eagledb.conf
