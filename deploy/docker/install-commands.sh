#!/bin/sh
# Installs the commands of the image, for the Dockerfile and for the tests.
#
#   deploy/docker/install-commands.sh PREFIX
#
# The caller puts the server at PREFIX/libexec/eagledb/eagle-node.
set -eu
here=$(dirname "$0") prefix=$1

install -D --mode 0755 -t "$prefix/libexec/eagledb" "$here/entrypoint.sh" "$here/health-check.sh"
install -D --mode 0755 "$here/valkey-cli.sh" "$prefix/bin/valkey-cli"
install --mode 0755 "$here/docker-entrypoint.sh" "$prefix/bin"
for name in eagle-node redis-server valkey-server; do
  ln -s ../libexec/eagledb/entrypoint.sh "$prefix/bin/$name"
done
ln -s "$(command -v redis-cli)" "$prefix/bin/redis-cli"
