#!/bin/sh
# For services that call the entry point of the Redis image by name. It is no link, because a file
# that is mounted or copied over a link would replace the real entry point.
exec "${0%/*}/../libexec/eagledb/entrypoint.sh" "$@"
