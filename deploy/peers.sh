#!/usr/bin/env bash
# Fetches what the tests compare EagleDB with, and prints the variables by which the tests find it.
#
#   deploy/peers.sh [--long] >FILE && . FILE
#
#   EAGLE_REDIS8_BIN    Redis 8.8, the oracle for all that is newer than Debian's redis-server; unset without micromamba
#   EAGLE_VALKEY9_BIN   Valkey 9.1, the oracle for what only Valkey has; unset without micromamba
#   EAGLE_PYTHON        a Python that has redis-py, applications that use it, and Kubernetes schemas
#   EAGLE_SEAWEEDFS     SeaweedFS, an S3 server for backups; unset without micromamba
#   EAGLE_NODE_MODULES  a node_modules folder that has ioredis, node-redis and applications that use them
#   EAGLE_PROMETHEUS    a folder that has Debian's prometheus and promtool, unpacked; unset where there is none
#   EAGLE_CHROMIUM      a Chromium for the status page; unset where there is none
#   EAGLE_ACTIONLINT    actionlint, which checks the workflow; unset without micromamba
#   EAGLE_COMPOSE       docker-compose, which checks compose.yaml; unset without micromamba
#   EAGLE_HELM          helm, which renders the chart; unset without micromamba
#   EAGLE_KUBE_APISERVER, EAGLE_KUBECTL, EAGLE_ETCD
#                       with --long, what the chart and the manifests are applied with; unset
#                       without micromamba
#   EAGLE_VM_KERNEL     with --long, the unpacked package of a kernel for the virtual machine; unset where there is none
#   EAGLE_GOPATH        with --long, Debian's Go libraries; set if its clients for Go and Ruby are installed
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
case "${1-}" in -h | --help) show_usage ;; esac

install_packages redis-server redis-tools procps xz-utils curl strace groff-base libseccomp2 patchelf
command -v python3 >/dev/null 2>&1 && python3 -c 'import ensurepip, venv' 2>/dev/null ||
  install_packages python3 python3-pip python3-venv
command -v node >/dev/null 2>&1 || install_packages nodejs
command -v npm >/dev/null 2>&1 || install_packages npm

venv=$CARGO_TARGET_DIR/venv
if ! "$venv/bin/python" -c 'import redis, celery, rq, kubernetes_validate' 2>/dev/null; then
  say "installing redis-py, Celery, RQ and kubernetes-validate under $venv"
  python3 -m venv --clear "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check 'redis==8.1.0' 'celery[redis]==5.7.0' 'rq==3.1.0' \
    'kubernetes-validate==1.37.0' >&2
fi

npm=$CARGO_TARGET_DIR/npm
# node-redis 6 needs a newer Node than Debian 12 has.
modules=(ioredis@5.11.1 redis@5.12.5 redlock@4.2.0 bullmq@6.7.12
  socket.io@4.8.4 socket.io-client@4.8.4 @socket.io/redis-adapter@8.3.0)
if ! (cd "$npm/node_modules" && ls -d "${modules[@]%@*}") >/dev/null 2>&1; then
  say "installing ${modules[*]%@*} under $npm"
  mkdir -p "$npm"
  # In one go: npm removes the packages that it is not asked for.
  npm install --silent --no-audit --no-fund --no-save --prefix "$npm" "${modules[@]}" >&2
fi

# conda_program PACKAGE VERSION [PROGRAM]: the path of a program of conda-forge. Says on standard
# error why there is none.
conda_program() {
  local prefix=$CARGO_TARGET_DIR/oracles/$1-$2
  if [ ! -x "$prefix/bin/${3-$1}" ]; then
    command -v micromamba >/dev/null 2>&1 || { say "no $1 $2 for the tests: it comes from conda-forge, by micromamba" && return; }
    say "installing $1 $2 under $prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1=$2" >&2 ||
      { say "no $1 $2 for the tests: micromamba could not install it" && return; }
  fi
  echo "$prefix/bin/${3-$1}"
}

# A kernel that has what the virtual machine needs, unpacked and not installed. Says on standard error why there is none.
vm_kernel() {
  local vm=$CARGO_TARGET_DIR/vm package
  [ "$(uname -m)" = x86_64 ] && command -v apt-get >/dev/null 2>&1 ||
    { say "no virtual machine for the power cuts: they need Debian on x86-64" >&2 && return; }
  (install_packages qemu-system-x86 busybox-static cpio e2fsprogs) >&2 ||
    { say "no virtual machine for the power cuts: qemu cannot be installed" >&2 && return; }
  if [ ! -e "$vm/kernel/boot" ]; then
    package=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
    say "fetching $package under $vm" >&2
    rm -rf "$vm" && mkdir -p "$vm/package"
    (cd "$vm/package" && apt-get download "$package" && dpkg-deb -x ./*.deb "$vm/unpacked") >&2 ||
      { say "no virtual machine for the power cuts: the kernel's package cannot be fetched" >&2 && return; }
    rm -rf "$vm/package" && mv "$vm/unpacked" "$vm/kernel"
  fi
  echo "$vm/kernel"
}
# Debian's Prometheus, unpacked and not installed: its package would start a service. Says on standard error why there is none.
prometheus_folder() {
  local folder=$CARGO_TARGET_DIR/prometheus
  if [ ! -x "$folder/unpacked/usr/bin/promtool" ]; then
    command -v apt-get >/dev/null 2>&1 || { say "no Prometheus for the metrics: it comes by apt" >&2 && return; }
    say "fetching Debian's prometheus under $folder" >&2
    rm -rf "$folder" && mkdir -p "$folder/package"
    (cd "$folder/package" && apt-get download prometheus && dpkg-deb -x ./*.deb "$folder/unpacked") >&2 ||
      { say "no Prometheus for the metrics: its package cannot be fetched" >&2 && return; }
    rm -rf "$folder/package"
  fi
  echo "$folder/unpacked/usr/bin"
}

# A browser for the status page. Says on standard error why there is none.
browser() {
  command -v chromium 2>/dev/null && return
  command -v apt-get >/dev/null 2>&1 || { say "no browser for the status page: chromium comes by apt" >&2 && return; }
  (install_packages chromium) >&2 || { say "no browser for the status page: chromium cannot be installed" >&2 && return; }
  command -v chromium
}

found() { [ -z "$2" ] || printf 'export %s=%q\n' "$1" "$2"; }
found EAGLE_REDIS8_BIN "$(conda_program redis-server 8.8.0)"
found EAGLE_VALKEY9_BIN "$(conda_program valkey-server 9.1.0)"
found EAGLE_SEAWEEDFS "$(conda_program seaweedfs 4.18 weed)"
found EAGLE_ACTIONLINT "$(conda_program actionlint 1.7.12)"
found EAGLE_COMPOSE "$(conda_program docker-compose 5.5.1)"
found EAGLE_HELM "$(conda_program kubernetes-helm 4.2.0 helm)"
found EAGLE_PYTHON "$venv/bin/python"
found EAGLE_NODE_MODULES "$npm/node_modules"
found EAGLE_PROMETHEUS "$(prometheus_folder)"
found EAGLE_CHROMIUM "$(browser)"
if [ "${1-}" = --long ]; then
  install_packages iproute2 nftables btrfs-progs xfsprogs
  install_packages golang-go golang-gopkg-redis.v5-dev golang-github-gomodule-redigo-dev ruby ruby-redis
  ! package_installed golang-gopkg-redis.v5-dev || found EAGLE_GOPATH /usr/share/gocode
  found EAGLE_KUBE_APISERVER "$(conda_program kubernetes-server 1.34.3 kube-apiserver)"
  found EAGLE_KUBECTL "$(conda_program kubernetes-client 1.34.3 kubectl)"
  found EAGLE_ETCD "$(conda_program etcd 3.4.16)"
  found EAGLE_VM_KERNEL "$(vm_kernel)"
fi
