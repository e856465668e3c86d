#!/usr/bin/env bash
# Builds the previous release from git, for the tests of upgrades, and prints the program's path.
#
#   export EAGLE_PREVIOUS_BIN=$(deploy/previous-release.sh)
#   deploy/previous-release.sh --optimized    with the profile `release`, for benchmarks
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"

release=0.4.0 commit=a374db06b820f3c25695bef13b2a9558153c992f
folder=$CARGO_TARGET_DIR/release-$release
case "$*" in
  -h | --help) show_usage ;;
  '') profile=dev output=debug ;;
  --optimized) profile=release output=release folder+=-optimized ;;
  *) fail "unknown arguments: $*" ;;
esac

if [ ! -x "$folder/eagle-node" ]; then
  install_packages "${build_packages[@]}"
  need_cargo
  git -C "$top" cat-file -e "$commit" ||
    fail "release $release is not in this clone: run 'git fetch --unshallow'"
  mkdir -p "$folder/source"
  git -C "$top" archive "$commit" | tar --extract --directory "$folder/source"
  cd "$folder/source"
  # The tests give it little work, so their build is not optimized.
  CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false \
    with_progress "building $release" \
    cargo build --locked --profile "$profile" --package eagle-node --target-dir target
  mv "target/$output/eagle-node" "$folder"
  rm -rf "$folder/source"
fi
echo "$folder/eagle-node"
