#!/bin/sh
# valkey-cli of the image: redis-cli, which also takes its password from Valkey's variable.
[ -z "${VALKEYCLI_AUTH-}" ] || export REDISCLI_AUTH="$VALKEYCLI_AUTH"
exec redis-cli "$@"
