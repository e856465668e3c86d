#!/usr/bin/env bash
# Fetches what the tests compare EagleDB with, and prints the variables by which the tests find it.
#
#   deploy/peers.sh [--long] >FILE && . FILE
#
#   EAGLE_REDIS8_BIN    Redis 8.8, the oracle for all that is newer than Debian's redis-server
#   EAGLE_VALKEY9_BIN   Valkey 9.1, the oracle for what only Valkey has
#   EAGLE_REDIS6_BIN, EAGLE_REDIS86_BIN, EAGLE_VALKEY90_BIN
#                       with --long, Redis 6.2 and 8.6 and Valkey 9.0, to move data in and out
#   EAGLE_PYTHON        a Python that has redis-py, applications that use it, and Kubernetes schemas
#   EAGLE_SEAWEEDFS     with --long, SeaweedFS, an S3 server for backups
#   EAGLE_NODE_MODULES  a node_modules folder that has ioredis, node-redis and applications that use them
#   PATH                with Node.js 26, unless it has that already
#   EAGLE_PROMETHEUS    a folder that has Debian's prometheus and promtool, unpacked
#   EAGLE_CHROMIUM      a Chromium for the status page
#   EAGLE_ACTIONLINT    actionlint, which checks the workflow
#   EAGLE_COMPOSE       docker-compose, which checks compose.yaml
#   EAGLE_HELM          helm, which renders the chart
#   EAGLE_KUBE_APISERVER, EAGLE_KUBECTL, EAGLE_ETCD
#                       with --long, what the chart and the manifests are applied with
#   EAGLE_VM_KERNEL     with --long on x86-64, the unpacked package of a kernel for the virtual machine
#   EAGLE_GOPATH        with --long, Debian's Go libraries
#
# It fails if it cannot fetch one of them. The programs of conda-forge need micromamba on the PATH.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"
case "${1-}" in -h | --help) show_usage ;; esac

command -v micromamba >/dev/null 2>&1 ||
  fail "Redis 8, Valkey and Helm come from conda-forge: put micromamba on the PATH"
install_packages redis-server redis-tools procps curl strace groff-base libseccomp2 patchelf \
  systemd zsh fish openssl valgrind
[[ $(redis-server --version) = *' v=7.0.'* ]] ||
  fail "the tests need Redis 7.0, as in Debian 12, as the first redis-server on the PATH"
command -v chromium >/dev/null 2>&1 || install_packages chromium
command -v python3 >/dev/null 2>&1 && python3 -c 'import ensurepip, venv' 2>/dev/null ||
  install_packages python3 python3-pip python3-venv

venv=$CARGO_TARGET_DIR/venv
if ! "$venv/bin/python" -c 'import redis, celery, rq, kubernetes_validate' 2>/dev/null; then
  say "installing redis-py, Celery, RQ and kubernetes-validate under $venv"
  python3 -m venv --clear "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check 'redis==8.2.1' 'celery[redis]==5.7.0' 'rq==3.1.0' \
    'kubernetes-validate==1.37.0' >&2
fi

found() { printf 'export %s=%q\n' "$1" "$2"; }

# conda_program VARIABLE PACKAGE VERSION [PROGRAM]: installs a program of conda-forge.
conda_program() {
  local prefix=$CARGO_TARGET_DIR/oracles/$2-$3
  if [ ! -x "$prefix/bin/${4-$2}" ]; then
    say "installing $2 $3 under $prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
      "$2=$3" >&2 || fail "micromamba could not install $2 $3"
  fi
  found "$1" "$prefix/bin/${4-$2}"
}

# unpack_package PACKAGE FOLDER: for a Debian package whose installation would change the system.
unpack_package() {
  [ ! -d "$2" ] || return 0
  say "fetching $1 into $2"
  rm -rf "$2.new" && mkdir -p "$2.new"
  (cd "$2.new" && apt-get download "$1" && dpkg-deb -x ./*.deb . && rm ./*.deb) >&2 ||
    fail "could not fetch the Debian package $1"
  mv "$2.new" "$2"
}

npm=$CARGO_TARGET_DIR/npm
# Debian 12 has Node.js 18. Only two programs of conda-forge's prefix go on the PATH, since the
# others would hide the system's.
if ! node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null; then
  conda_program NODE nodejs 26 node >/dev/null
  mkdir -p "$npm/bin" && ln -sf -t "$npm/bin" "$CARGO_TARGET_DIR"/oracles/nodejs-26/bin/{node,npm}
  PATH=$npm/bin:$PATH
  found PATH "$PATH"
fi
modules=(ioredis@6.2.0 redis@6.4.0 redlock@4.2.0 bullmq@6.9.14 redis-om@0.4.7
  socket.io@4.8.4 socket.io-client@4.8.4 @socket.io/redis-adapter@8.3.0)
if [ "$(cat "$npm/installed" 2>/dev/null)" != "${modules[*]}" ]; then
  say "installing ${modules[*]%@*} under $npm"
  mkdir -p "$npm"
  # In one go: npm removes the packages that it is not asked for.
  npm install --silent --no-audit --no-fund --no-save --prefix "$npm" "${modules[@]}" >&2
  echo "${modules[*]}" >"$npm/installed"
fi

conda_program EAGLE_REDIS8_BIN redis-server 8.8.0
conda_program EAGLE_VALKEY9_BIN valkey-server 9.1.0
conda_program EAGLE_ACTIONLINT actionlint 1.7.12
conda_program EAGLE_COMPOSE docker-compose 5.5.1
conda_program EAGLE_HELM kubernetes-helm 4.2.0 helm
found EAGLE_PYTHON "$venv/bin/python"
found EAGLE_NODE_MODULES "$npm/node_modules"
unpack_package prometheus "$CARGO_TARGET_DIR/prometheus/unpacked"
found EAGLE_PROMETHEUS "$CARGO_TARGET_DIR/prometheus/unpacked/usr/bin"
found EAGLE_CHROMIUM "$(command -v chromium)"
[ "${1-}" = --long ] || exit 0

install_packages iproute2 nftables btrfs-progs xfsprogs
install_packages golang-go golang-gopkg-redis.v5-dev golang-github-gomodule-redigo-dev
install_packages ruby ruby-redis ruby-sidekiq
found EAGLE_GOPATH /usr/share/gocode
conda_program EAGLE_REDIS6_BIN redis-server 6.2.5
conda_program EAGLE_REDIS86_BIN redis-server 8.6.2
conda_program EAGLE_VALKEY90_BIN valkey-server 9.0.3
conda_program EAGLE_SEAWEEDFS seaweedfs 4.18 weed
conda_program EAGLE_KUBE_APISERVER kubernetes-server 1.34.3 kube-apiserver
conda_program EAGLE_KUBECTL kubernetes-client 1.34.3 kubectl
conda_program EAGLE_ETCD etcd 3.4.16
if [ "$(uname -m)" = x86_64 ]; then
  install_packages qemu-system-x86 busybox-static cpio e2fsprogs
  kernel=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
  unpack_package "$kernel" "$CARGO_TARGET_DIR/vm/kernel"
  found EAGLE_VM_KERNEL "$CARGO_TARGET_DIR/vm/kernel"
fi
