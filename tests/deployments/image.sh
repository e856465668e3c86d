#!/usr/bin/env bash
# Tests the image and the Compose files in a real Docker, in a QEMU guest without a network.
#
#   tests/deployments/image.sh [--binary PATH] [CHECK...]
#
# image-checks.sh has the checks, which all run by default. The guest reaches no registry, so:
# - The Dockerfile's first stage is replaced by one that copies the server. That must run on the
#   image's release of Debian.
# - A minimal Debian that already has the Dockerfile's packages stands in for the base image.
#
# Needs root and Debian on x86-64. Exit code 77: this machine cannot run the test.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/install.sh"

binary='' checks=()
while (($#)); do
  case $1 in
    -h | --help) show_usage ;;
    --binary) binary=${2:?--binary needs a path} && shift ;;
    *)
      grep -qxF "check_$1() {" "$top/tests/deployments/image-checks.sh" ||
        fail "unknown option or check '$1'"
      checks+=("$1")
      ;;
  esac
  shift
done

cannot() { say "the image is not tested: $*" && exit 77; }

# bootstrap PACKAGES RELEASE TARGET [OPTION...]: makes a minimal Debian.
bootstrap() {
  TMPDIR=$work mmdebstrap --variant=apt --include="$1" --dpkgopt=force-unsafe-io \
    --dpkgopt=path-exclude=/usr/share/{doc,locale}/'*' "${@:4}" "$2" "$3" >"$work/apt.log" 2>&1 ||
    { tail "$work/apt.log" >&2 && cannot "mmdebstrap cannot install Debian $2"; }
}

make_base_image() {
  # The Dockerfile creates the user redis, which is otherwise left to redis-tools.
  bootstrap "$packages" "$release" "$work/base.tar" \
    --customize-hook='chroot "$1" userdel redis && : >"$1/etc/apt/sources.list"'
  mv "$work/base.tar" "$1"
}

# Debian 12 has no `docker compose`, so the guest is Debian 13. Its cloud kernel has NVMe and ext4
# built in, and is only unpacked, because it needs no initrd.
make_guest() {
  local root=$work/root docker='docker.io docker-cli docker-compose docker-buildx apparmor'
  local unpack_kernel='cd /tmp
    apt-get download $(apt-cache depends linux-image-cloud-amd64 | grep -o "linux-image-[0-9].*")
    dpkg-deb --extract linux-image*.deb .
    mv boot/vmlinuz-* /vmlinuz
    mv usr/lib/modules /usr/lib/
    depmod $(ls /usr/lib/modules)'
  bootstrap "$docker kmod mount iproute2 procps redis-tools" trixie "$root" \
    --customize-hook="chroot \"\$1\" sh -ec '$unpack_kernel'"
  echo 'nameserver 127.0.0.1' >"$root/etc/resolv.conf"
  echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
  install /dev/stdin "$root/init" <<'INIT'
#!/bin/bash
export PATH=/usr/sbin:/usr/bin HOME=/root
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
modprobe --all virtio_pci virtio_blk
mkdir /src && cd /src && tar --extract --file /dev/vda
bash image-checks.sh "$@" </dev/null &>/dev/ttyS1
INIT
  mkdir "$work/guest"
  mv "$root/vmlinuz" "$work/guest"
  mkfs.ext4 -q -d "$root" "$work/guest/disk" 8G >&2
  mv "$work/guest" "$1"
}

# cached FUNCTION [INPUT...]: prints the path of what the function makes. It runs again only if its
# text or an input has changed.
cached() {
  local path
  path=$cache/${1#make_}-$({ declare -f bootstrap "$1" && echo "$@"; } | sha256sum | head -c 12)
  if [[ ! -e $path ]]; then
    say "making $path (once)"
    rm -rf "${path%-*}"-*
    "$1" "$path" >&2
  fi
  echo "$path"
}

pack_sources() {
  mkdir "$work/src"
  cp -r "$top"/{README.md,.dockerignore,deploy,tests/deployments/image-checks.sh} "$work/src"
  strip -o "$work/src/eagle-node" "$binary"
  cat >"$work/src/deploy/docker/Dockerfile" <<STAGES
FROM scratch AS build
COPY eagle-node /usr/local/bin/
COPY deploy/LICENSE /usr/local/share/doc/eagledb/
$(sed -n '/^FROM .*debian:/,$p' "$dockerfile")
STAGES
  tar --create --file "$work/src.tar" --directory "$work/src" .
}

# With -icount, the clock of a busy guest advances by 1 ns for each instruction. So the timeouts of
# the health check and of the group hold as shipped, however slow the emulation is. The guest ends
# with the kernel's panic when init exits.
#
# QEMU before 8.1 omits the memory barriers of a guest with one CPU. Its NVMe device can then miss a
# request, which stalls the disk for a minute. Threads that share one host CPU need no barriers.
run_guest() {
  local cpu
  cpu=$(sed -n 's/^Cpus_allowed_list:.*[^0-9]//p' /proc/self/status)
  local boot='root=/dev/nvme0n1 rootwait rw init=/init console=ttyS0 quiet panic=-1 mitigations=off'
  TMPDIR=$work timeout 3h taskset --cpu-list "$cpu" \
    qemu-system-x86_64 -nodefaults -nic none -display none -no-reboot \
    -accel tcg -icount shift=0 -cpu Nehalem -m 2G -kernel "$guest/vmlinuz" \
    -append "$boot tsc=reliable tsc_early_khz=1000000 no_timer_check -- ${checks[*]}" \
    -drive "file=$guest/disk,format=raw,if=none,id=root,snapshot=on" \
    -device nvme,drive=root,serial=root \
    -drive "file=$work/src.tar,format=raw,if=virtio,readonly=on" \
    -drive "file=$base_image,format=raw,if=virtio,readonly=on" \
    -serial "file:$work/console.log" \
    -chardev "stdio,id=checks,logfile=$work/checks.log" -serial chardev:checks </dev/null &
  wait $! || say "QEMU ended with code $?"
}

clean_up() {
  local status=$? job
  for job in $(jobs -pr); do kill "$job"; done
  wait
  rm -rf --one-file-system "$work"
  ((status == 0 || status == 77)) || exit 1
}

((EUID == 0)) || cannot "it needs root"
[[ $(uname -m) == x86_64 ]] && command -v apt-get >/dev/null || cannot "it needs Debian on x86-64"
(install_packages mmdebstrap debian-archive-keyring qemu-system-x86 e2fsprogs binutils) ||
  cannot "its packages cannot be installed"

cache=$CARGO_TARGET_DIR/image-test
mkdir -p "$cache"
work=$(mktemp --directory --tmpdir="$cache")
trap clean_up EXIT
shopt -s inherit_errexit
if [[ -z $binary ]]; then
  build_server
  binary=$CARGO_TARGET_DIR/release/eagle-node
fi

dockerfile=$top/deploy/docker/Dockerfile
release=$(sed -n 's/^FROM .*debian:\(.*\)-slim$/\1/p' "$dockerfile")
packages=$(sed -n '/^FROM .*debian:/,$ s/.*--no-install-recommends \(.*\) \\$/\1/p' "$dockerfile")
[[ -n $release && -n $packages ]] || fail "found no release of Debian or no packages in $dockerfile"
pack_sources
base_image=$(cached make_base_image "$release" "$packages")
guest=$(cached make_guest)

say "booting the guest"
run_guest
if ! grep -q '^failed checks: ' "$work/checks.log"; then
  tail -n 40 "$work/console.log" >&2
  fail "the guest ended before its checks did"
fi
grep -qx 'failed checks: 0' "$work/checks.log"
