#!/bin/bash
# The health check of the image: succeeds once the server has loaded its data.
#
# The entry point leaves a file with NUL-terminated words: `http` and the address of the admin port
# or, without that port, `ping`, the password and the options of redis-cli.
set -euo pipefail

file=/dev/shm/eagledb-health-$HOSTNAME
target=(http 127.0.0.1:9121)
# This check may run as root, so it trusts no file that the server could have written.
[[ ! -O $file || -L $file ]] || mapfile -d '' target <"$file"

if [[ ${target[0]} == http ]]; then
  # --disable ignores a .curlrc, because the home folder may be the volume.
  exec curl --disable --fail --silent --show-error --noproxy '*' --output /dev/null \
    "http://${target[1]}/started"
fi
[[ -z ${target[1]} ]] || export REDISCLI_AUTH=${target[1]}
reply=$(redis-cli "${target[@]:2}" PING)
echo "$reply"
# Any other refusal, such as NOAUTH or MASTERDOWN, comes from a server that runs.
[[ -n $reply && $reply != LOADING* ]]
