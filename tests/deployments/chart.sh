#!/usr/bin/env bash
# Tests the Helm chart under the controllers of Kubernetes, with a stand-in for the kubelet.
#
#   tests/deployments/chart.sh [--binary PATH] [--jobs N] [SCENARIO]...
#
#   --binary PATH   the eagle-node to test. The default is a new release build
#   --jobs N        how many scenarios run in parallel. The default is 3
#   SCENARIO        standalone, group or cluster; each of them with -restore or -manifest;
#                   group-shape, cluster-shape or cluster-zones. The default is all
#
# It needs root. It exits with 77 if this machine cannot run it, and keeps the logs of a failure.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/install.sh"

skip() { echo "skipped: $*"; exit 77; }

binary='' jobs=3 scenarios=()
while (($#)); do
  case $1 in
    -h | --help) show_usage ;;
    --binary) binary=$(realpath --canonicalize-existing "${2:?needs a path}"); shift ;;
    --jobs) jobs=${2:?needs a number}; shift ;;
    *) scenarios+=("$1") ;;
  esac
  shift
done

# The network has no route out, and all processes and mounts end with the first process.
isolated=(unshare --net --pid --mount-proc --kill-child=TERM)
"${isolated[@]}" true 2>/dev/null || skip "the chart's tests need root and namespaces"

has_programs() {
  [[ -x ${EAGLE_HELM-} && -x ${EAGLE_KUBECTL-} ]] &&
    [[ -x ${EAGLE_ETCD-} && -x ${EAGLE_KUBE_APISERVER-} ]]
}
if ! has_programs; then
  peers=$("$top/deploy/peers.sh" --long) || fail "deploy/peers.sh has failed"
  eval "$peers"
  has_programs || skip "Helm, etcd and Kubernetes come from conda-forge, by micromamba"
fi
install_packages iproute2 libseccomp2 openssl redis-tools
if [ -z "$binary" ]; then
  build_server || fail "the build has failed"
  binary=$CARGO_TARGET_DIR/release/eagle-node
fi

# unshare ignores SIGTERM while it waits, so it is killed when this script ends.
setpriv --pdeathsig KILL "${isolated[@]}" \
  python3 -B -u "$top/tests/deployments/chart/main.py" "$binary" "$jobs" "${scenarios[@]}"
