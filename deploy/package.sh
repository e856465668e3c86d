#!/usr/bin/env bash
# Builds the Debian package and the tarball in the target folder, and prints the path of the package.
#
#   deploy/package.sh [--only deb|tarball] [--binary PATH] [--version VERSION]
#
#   eagledb_VERSION_ARCH.deb              the server with its systemd service
#   eagledb-dbgsym_VERSION_ARCH.deb       its line tables, for debuggers and profilers
#   eagledb-VERSION-linux-MACHINE.tar.gz  the server and libhwloc, which any user can unpack and run
#
# --only tarball prints the path of the tarball, and does not need Debian. --binary takes a server that is already built. The default
# version is that of the workspace plus that of the build, so that a later commit is an upgrade: 0.2.0+20261218051421.30c6f29.
# DEBFULLNAME and DEBEMAIL name the maintainer.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/install.sh"

binary=
version=
only=
while [ $# -gt 0 ]; do
  case "$1" in
    --binary) binary=$2 && shift 2 ;;
    --version) version=$2 && shift 2 ;;
    --only) only=$2 && shift 2 ;;
    -h | --help) show_usage ;;
    *) fail "unknown option '$1': this script knows --only, --binary and --version" ;;
  esac
done
case "$only" in '' | deb | tarball) ;; *) fail "--only takes deb or tarball" ;; esac

sources() { find . \( -name .git -o -name target -o -name data -o -name node_modules \) -prune -o -type f -print0; }
# The date and hash of the commit, in UTC. Where there is no repository, or not all is committed: the date of the newest source and a sum
# over all of them.
build_id() {
  cd "$top"
  if [ "$(git rev-parse --show-toplevel 2>/dev/null)" = "$top" ] && [ -z "$(git status --porcelain)" ]; then
    TZ=UTC0 git log -1 --date=format-local:%Y%m%d%H%M%S --abbrev=7 --format=%cd.%h
  else
    local newest
    newest=$(sources | xargs -0 stat --format=%Y | sort -n | tail -n 1)
    echo "$(date --utc --date="@$newest" +%Y%m%d%H%M%S).$(sources | sort -z | xargs -0 sha256sum | sha256sum | cut -c 1-7)"
  fi
}
if [ -z "$version" ]; then
  version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$top/Cargo.toml" | head -n 1)+$(build_id)
fi
maintainer="${DEBFULLNAME:-EagleDB} <${DEBEMAIL:-packages@eagledb.invalid}>"
[ "$only" = tarball ] || command -v dpkg-deb >/dev/null 2>&1 ||
  fail "dpkg-deb is missing: packages are built on Debian. --only tarball works without it"
if [ "$only" != deb ] && ! command -v patchelf >/dev/null 2>&1; then
  install_packages patchelf
  command -v patchelf >/dev/null 2>&1 || fail "patchelf is missing: the tarball needs it"
fi
if [ -z "$binary" ]; then
  # The line tables go into the package of debug symbols.
  EAGLE_VERSION=$version CARGO_PROFILE_RELEASE_DEBUG=line-tables-only build_server
  binary=$CARGO_TARGET_DIR/release/eagle-node
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$CARGO_TARGET_DIR"
# put MODE FILE PATH: a file of the package or tarball in $root.
put() { install -D --mode "$1" "$2" "$root/$3"; }
# made MODE WHAT PATH: what the server prints, compressed if the name says so.
made() {
  "$binary" generate "$2" >"$work/made"
  case "$3" in *.gz) gzip --best --no-name "$work/made" && mv "$work/made.gz" "$work/made" ;; esac
  put "$1" "$work/made" "$3"
}
# put_documents FOLDER: the licenses, and the manual in the folders that its links name.
put_documents() {
  local page
  for page in "$top"/{,eagle-node/,eagle-pmem/,deploy/,bench/}README.md "$top"/{deploy/manual,bench/results,tests}/*.md \
    "$top"/deploy/manual/*.{png,svg} "$top"/deploy/{CHANGELOG.md,eagledb.conf,LICENSE} "$top"/.github/{,*/}*.md; do
    put 644 "$page" "$1/${page#"$top"/}"
  done
  put 644 "$top/deploy/debian/copyright" "$1/copyright"
  "$top/deploy/notices.sh" "$root/$1"
}

# Most systems lack libhwloc, and a user may have no right to install it, so the tarball has a copy.
build_tarball() {
  local name hwloc license
  name=eagledb-$version-linux-$(uname -m)
  root=$work/$name tarball=$CARGO_TARGET_DIR/$name.tar.gz
  put 755 "$binary" bin/eagle-node
  # A crash report needs the names of functions.
  strip --strip-debug "$root/bin/eagle-node"
  # shellcheck disable=SC2016 # The dynamic linker expands it.
  patchelf --set-rpath '$ORIGIN/../lib' "$root/bin/eagle-node"
  hwloc=$(ldd "$binary" | awk '$1 ~ /^libhwloc/ { print $3 }')
  [ -f "$hwloc" ] || fail "ldd does not find the libhwloc of $binary"
  put 644 "$hwloc" "lib/${hwloc##*/}"
  for license in /usr/share/{doc/libhwloc15/copyright,licenses/hwloc*/COPYING,doc/hwloc*/COPYING}; do
    [ ! -f "$license" ] || put 644 "$license" lib/hwloc-copyright
  done
  [ -f "$root/lib/hwloc-copyright" ] || say "the license of hwloc was not found: add it before you distribute the tarball"
  made 644 config eagledb.conf
  made 644 man share/man/man8/eagle-node.8.gz
  put_documents share/doc/eagledb
  tar --create --gzip --sort=name --owner=0 --group=0 --numeric-owner --file "$tarball" --directory "$work" "$name"
  say "built $tarball, which needs glibc $(objdump --dynamic-syms "$root"/{bin/eagle-node,lib/libhwloc*} |
    sed -n 's/.*GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort --version-sort | tail -n 1) or newer"
}

[ "$only" = deb ] || build_tarball
if [ "$only" = tarball ]; then
  echo "$tarball"
  exit
fi

say "putting eagledb $version together"
root=$work/root
put 755 "$binary" usr/bin/eagle-node
strip --strip-debug "$root/usr/bin/eagle-node"
put 644 "$top/deploy/systemd/eagledb.service" lib/systemd/system/eagledb.service
put 644 "$top/deploy/systemd/eagledb.sysusers" usr/lib/sysusers.d/eagledb.conf
put 644 "$top/deploy/systemd/eagledb.tmpfiles" usr/lib/tmpfiles.d/eagledb.conf
made 640 config etc/eagledb/eagledb.conf
made 644 man usr/share/man/man8/eagle-node.8.gz
made 644 bash usr/share/bash-completion/completions/eagle-node
made 644 zsh usr/share/zsh/vendor-completions/_eagle-node
made 644 fish usr/share/fish/vendor_completions.d/eagle-node.fish
put_documents usr/share/doc/eagledb
printf 'eagledb (%s) unstable; urgency=medium\n\n  * Built from the sources that the version names.\n\n -- %s  %s\n' \
  "$version" "$maintainer" "$(date --rfc-email)" | gzip --best --no-name >"$work/changelog.gz"
put 644 "$work/changelog.gz" usr/share/doc/eagledb/changelog.gz
put 644 "$top/deploy/debian/lintian-overrides" usr/share/lintian/overrides/eagledb
for file in alerts.yml dashboard.json prometheus.yml; do
  put 644 "$top/deploy/monitoring/$file" "usr/share/doc/eagledb/monitoring/$file"
done
for script in postinst prerm postrm; do put 755 "$top/deploy/debian/$script" "DEBIAN/$script"; done
echo /etc/eagledb/eagledb.conf >"$root/DEBIAN/conffiles"
chmod 644 "$root/DEBIAN/conffiles"

# dpkg-shlibdeps looks for a source package around it.
mkdir -p "$work/source/debian" && printf 'Source: eagledb\n\nPackage: eagledb\nArchitecture: any\n' >"$work/source/debian/control"
depends=$(cd "$work/source" && dpkg-shlibdeps -O "$root/usr/bin/eagle-node" 2>/dev/null | sed -n 's/^shlibs:Depends=//p')
[ -n "$depends" ] || fail "dpkg-shlibdeps does not say what the binary depends on: is dpkg-dev installed?"
cat >"$root/DEBIAN/control" <<CONTROL
Package: eagledb
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: $maintainer
Installed-Size: $(du --summarize --apparent-size --block-size=1024 --exclude=DEBIAN "$root" | cut -f1)
Depends: $depends, systemd (>= 249) | systemd-standalone-sysusers, init-system-helpers (>= 1.54)
Recommends: ca-certificates
Section: database
Priority: optional
Description: Redis-compatible key-value server, one shard a core
 Every pinned core owns one shard: a Dash hash table and a pool of records close
 to it in memory, shared with nobody. What a reply acknowledges is durable, in
 files or on persistent memory. Any Redis client can use it.
CONTROL
package=$CARGO_TARGET_DIR/eagledb_${version}_$(dpkg --print-architecture).deb

# The symbols lie where debuggers and Rust's backtraces look for them: by the number that the linker gave the program.
id=$(readelf --notes "$binary" | sed -n 's/.*Build ID: //p')
if [ -n "$id" ]; then
  root=$work/symbols
  objcopy --only-keep-debug --compress-debug-sections "$binary" "$work/debug"
  put 644 "$work/debug" "usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug"
  mkdir "$root/DEBIAN"
  cat >"$root/DEBIAN/control" <<CONTROL
Package: eagledb-dbgsym
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: $maintainer
Installed-Size: $(du --summarize --apparent-size --block-size=1024 --exclude=DEBIAN "$root" | cut -f1)
Depends: eagledb (= $version)
Section: debug
Priority: optional
Auto-Built-Package: debug-symbols
Build-Ids: $id
Description: debug symbols for eagledb
CONTROL
  dpkg-deb --root-owner-group --build "$root" "${package/eagledb_/eagledb-dbgsym_}" >&2
  root=$work/root
fi
dpkg-deb --root-owner-group --build "$root" "$package" >&2
echo "$package"
