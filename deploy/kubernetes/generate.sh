#!/usr/bin/env bash
# Writes the plain manifests from the Helm chart.
#
#   deploy/kubernetes/generate.sh [FOLDER]
#
# EAGLE_HELM names helm, if it is not on the PATH.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
folder=${1-$here}

# generate FILE NAME MODE TITLE
generate() {
  local objects
  objects=$("${EAGLE_HELM-helm}" template "$2" "$here/../helm" --namespace default \
    --set "mode=$3,scaleDownPolicy=true,config.shards=2" | sed '/^# Source: /d; /^ *$/d')
  cat >"$folder/$1" <<END
# $4. See deploy/manual/kubernetes.md.
#   kubectl create secret generic $2 --from-literal=password=...
#   kubectl apply --filename deploy/kubernetes/$1
# generate.sh writes this file from the chart in deploy/helm.
$objects
END
}

generate eagledb.yaml eagledb standalone 'One server'
generate failover-group.yaml eagledb-group group 'A failover group of three nodes'
generate cluster.yaml eagledb-cluster cluster 'A cluster of three primaries, each with a replica'
