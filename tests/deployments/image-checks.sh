#!/usr/bin/env bash
# The part of image.sh that runs in the guest: starts Docker, builds the image, and runs the checks
# that the arguments name. Its last line has the number of failures.
set -uo pipefail
# It deletes all containers and volumes.
[[ $0 -ef /src/image-checks.sh && $PPID == 1 ]] || { echo "run image.sh instead" >&2 && exit 1; }

checks=(readme manual io_uring volume_owner compose compose_group memory_refusal memory_group)
(($# == 0)) || checks=("$@")
export REDIS_PASSWORD=PASSWORD

# Only this reaches the host, unless a check fails.
passed() { echo "ok: $*" >&3; }

# prints PATTERN COMMAND...: whether the command's output, which stays in `output`, matches a glob.
prints() {
  output=$("${@:2}" 2>&1) || true
  [[ $output == $1 ]]
}

expect() { prints "$@" || { echo "'${*:2}' printed '$output', not '$1'" && exit 1; }; }

await() {
  local deadline=$((SECONDS + 120)) tries=0
  until prints "$@"; do
    ((SECONDS < deadline)) || { expect "$@" && return; }
    # Each try costs much CPU time in emulation.
    sleep $((++tries < 3 ? tries : 3))
  done
}

# documented PAGE TEXT: the first `docker` command of a page that has the text.
documented() {
  sed -e ':join' -e '/\\$/ { N; s/\\\n//; b join }' -e 's/^#  *//' "$1" |
    awk -v text="$2" '/^docker / && index($0, text) && !found++; END { if (!found) print "false" }'
}
run_documented() { bash -xc "$(documented "$@")"; }

cli() { timeout 120 redis-cli "$@"; }
# info FIELD [OPTION...]
info() { cli "${@:2}" INFO | sed -n "s/^$1:\(.*\)\r/\1/p"; }
inspect() { docker inspect --format "{{$1}}" "$2"; }
address() { inspect 'range .NetworkSettings.Networks}}{{.IPAddress}}{{end' "$1"; }
process_status() {
  awk -v name="$1:" '$1 == name { print $2 }' "/proc/$(inspect .State.Pid "$2")/status"
}
oom_kills() { sed -n 's/^oom_kill //p' /proc/vmstat; }

# Notes the peak anonymous memory of each container. memory.peak would count the page cache, which
# grows to the limit. The loop starts no process, because that is slow in emulation.
sample_memory() {
  local -A peaks
  local cgroup bytes timer
  exec {timer}<> <(:)
  until read -r -t 0.02 -u "$timer"; do
    for cgroup in /sys/fs/cgroup/docker/*/; do
      cgroup=${cgroup%/}
      read -r _ bytes 2>/dev/null <"$cgroup/memory.stat" || continue
      ((bytes > ${peaks[$cgroup]-0})) || continue
      peaks[$cgroup]=$bytes
      echo $((bytes >> 20)) >>"/run/peak-${cgroup##*/}"
    done
  done
}
peak_mib() { tail -n 1 "/run/peak-$(inspect .Id "$1")"; }
expect_limit_mib() {
  expect $(($1 << 20)) cat "/sys/fs/cgroup/docker/$(inspect .Id "$2")/memory.max"
}

# The README's command serves under Docker's default profiles, and its volume keeps the data.
check_readme() {
  local client id
  run_documented README.md 'docker run' &
  client=$!
  await OK cli SET greeting hello
  id=$(docker ps --quiet)
  expect 10001 process_status Uid "$id"
  expect 2 process_status Seccomp "$id"
  expect 'docker-default (enforce)' cat "/proc/$(inspect .State.Pid "$id")/attr/current"
  expect epoll info multiplexing_api
  await healthy inspect .State.Health.Status "$id"
  passed "the README's command serves as user 10001 under seccomp and AppArmor, and is healthy"
  docker kill --signal INT "$id"
  wait "$client"
  run_documented README.md 'docker run' &
  await hello cli GET greeting
  passed "it exits with 0 on SIGINT, and the next container has the data"
}

# The manual's command demands its password, and the health check follows the server's state.
check_manual() {
  local pid
  run_documented deploy/manual/containers.md '--name eagledb'
  await 'NOAUTH*' cli PING
  expect $'*\nPONG' run_documented deploy/manual/containers.md 'docker exec'
  export REDISCLI_AUTH=$REDIS_PASSWORD
  expect $((1 << 30)) info maxmemory
  await healthy inspect .State.Health.Status eagledb
  passed "the manual's command sets the password and maxmemory"
  pid=$(inspect .State.Pid eagledb)
  kill -STOP "$pid"
  await unhealthy inspect .State.Health.Status eagledb
  kill -CONT "$pid"
  await healthy inspect .State.Health.Status eagledb
  await "$pid" cat "/sys/fs/cgroup/docker/$(inspect .Id eagledb)/cgroup.procs"
  passed "a suspended server is unhealthy until it continues, and the checks leave no process"
  docker stop eagledb
  expect 0 inspect .State.ExitCode eagledb
  passed "docker stop ends it with 0"
}

# Docker accepts seccomp.json, and both the server and its health check work under it.
check_io_uring() {
  local id
  id=$(run_documented deploy/manual/containers.md seccomp.json)
  await OK cli SET greeting hello
  expect io_uring info multiplexing_api
  await healthy inspect .State.Health.Status "$id"
  passed "under seccomp.json the server uses io_uring, and is healthy"
}

# A service that was written for the image of Redis keeps its command and its volume's owner.
check_volume_owner() {
  install --directory --owner 999 --group 999 /srv/redis
  docker run --detach --name db --publish 127.0.0.1:6379:6379 --volume /srv/redis:/data \
    eagledb redis-server --appendonly yes --requirepass "$REDIS_PASSWORD" --admin-port 0
  await 'NOAUTH*' cli PING
  REDISCLI_AUTH=$REDIS_PASSWORD await OK cli SET greeting hello
  expect 999 process_status Uid db
  expect '' find /srv/redis ! -uid 999
  await healthy inspect .State.Health.Status db
  passed "redis-server runs as the volume's owner, and is healthy without an admin port"
}

# compose.yaml builds the image, and restarts a killed server with its data.
check_compose() {
  export REDISCLI_AUTH=$REDIS_PASSWORD
  docker image rm eagledb
  run_documented deploy/manual/containers.md 'docker compose'
  expect OK cli SET greeting hello
  passed "compose.yaml builds the image, and serves once --wait returns"
  kill -KILL "$(inspect .State.Pid eagledb-eagledb-1)"
  await 1 inspect .RestartCount eagledb-eagledb-1
  await hello cli GET greeting
  passed "after kill -9 it restarts with its data"
}

# compose-group.yaml forms a group that each of its addresses reaches, and that keeps its data over
# the loss of the primary and of all containers.
check_compose_group() {
  local port count=0
  export REDISCLI_AUTH=$REDIS_PASSWORD
  docker image rm eagledb
  run_documented deploy/compose-group.yaml 'docker compose'
  await 2 info eagle_replicas_in_sync
  for port in 6379 6380 6381; do expect $((++count)) cli -p "$port" INCR count; done
  local inside=(docker exec --env REDISCLI_AUTH eagledb-group-c-1 redis-cli)
  expect 4 "${inside[@]}" -h eagledb -p 6380 INCR count
  expect "$(address eagledb-group-a-1)"$'\n6379' \
    "${inside[@]}" -h b -p 26379 SENTINEL GET-MASTER-ADDR-BY-NAME main
  passed "compose-group.yaml builds the image, and its ports, alias and Sentinel reach the primary"
  docker kill eagledb-group-a-1
  await OK cli -p 6380 SET greeting hello
  expect 5 cli -p 6381 INCR count
  docker start eagledb-group-a-1
  await 2 info eagle_replicas_in_sync
  passed "a replica replaces the killed primary, which then rejoins"
  docker compose --file deploy/compose-group.yaml down
  docker compose --file deploy/compose-group.yaml up --detach --no-build
  await 2 info eagle_replicas_in_sync
  expect 6 cli INCR count
  passed "the group has its data after down and up"
}

# Without maxmemory, a server that fills its container refuses writes, and is not killed.
check_memory_refusal() {
  local host
  sample_memory &
  docker run --detach --name db --memory 128m eagledb
  expect_limit_mib 128 db
  host=$(address db)
  await OK cli -h "$host" SET greeting hello
  expect "*OOM *cgroup's memory limit*" \
    timeout 120 redis-benchmark -h "$host" -q -t set -d 16000 -r 100000000 -n 20000 -P 4 -c 4
  expect hello cli -h "$host" GET greeting
  passed "at 128 MiB without maxmemory it replies OOM with $(cli -h "$host" DBSIZE) keys of 16 KB"
  expect OK cli -h "$host" FLUSHALL
  await OK cli -h "$host" SET greeting again
  passed "it accepts writes after FLUSHALL; peak: $(peak_mib db) MiB"
}

# has_written COUNT HOST: prints 1 once the server has run so many SETs.
has_written() {
  [[ $(cli -h "$2" INFO commandstats) =~ cmdstat_set:calls=([0-9]+) ]] &&
    echo $((BASH_REMATCH[1] >= $1))
}

# A full cache with maxmemory at 80 % of its limit survives overwrites in a random order, together
# with a snapshot and a full sync.
check_memory_group() {
  local a=eagledb-group-a-1 b=eagledb-group-b-1 c=eagledb-group-c-1 keys=14000
  local node primary writer full_syncs digest
  export REDISCLI_AUTH=$REDIS_PASSWORD
  sample_memory &
  docker compose --file deploy/compose-group.yaml --file - up --detach --no-build <<'LIMITS'
services:
  a: &limits
    mem_limit: 256m
    environment:
      REDIS_ARGS: --maxmemory 204mb --maxmemory-policy allkeys-lru --enable-debug-command yes
  b: *limits
  c: *limits
LIMITS
  for node in $a $b $c; do expect_limit_mib 256 "$node"; done
  primary=$(address $a)
  await 2 info eagle_replicas_in_sync -h "$primary"
  # These are the keys of redis-benchmark, whose random order would take longer to reach them all.
  cli -h "$primary" -e -r $((keys / 10)) EVAL "for _ = 1, 10 do
      redis.call('SET', string.format('key:%012d', redis.call('INCR', 'keys') - 1), ARGV[1])
    end" 0 "$(head -c 12000 /dev/urandom | base64 --wrap 0)" | uniq
  expect '[1-9]*' info evicted_keys -h "$primary"
  passed "a group with limits of 256 MiB fills its maxmemory of 204 MiB"

  redis-benchmark -h "$primary" -a "$REDIS_PASSWORD" --csv -l -t set -d 16000 -r $keys -P 4 -c 4 &
  writer=$!
  # By then the dead space has filled what the data leaves of the limit.
  await 1 has_written $((keys + 4000)) "$primary"
  expect 'Background saving started' cli -h "$primary" BGSAVE
  await 0 info rdb_bgsave_in_progress -h "$primary"
  expect ok info rdb_last_bgsave_status -h "$primary"
  passed "it writes a snapshot under overwrites; peak: $(peak_mib $a) MiB"

  full_syncs=$(info sync_full -h "$primary")
  docker kill $c
  find /var/lib/docker/volumes/eagledb-group_data-c/_data -mindepth 1 -delete
  docker start $c
  await up info master_link_status -h "$(address $c)"
  # This fails if the writer has ended, which it does at its first error.
  kill "$writer"
  await 2 info eagle_replicas_in_sync -h "$primary"
  expect $((full_syncs + 1)) info sync_full -h "$primary"
  # The last requests of the writer would change the digest.
  await '!(*cmd=set *)' cli -h "$primary" CLIENT LIST TYPE normal
  digest=$(cli -h "$primary" -e DEBUG DIGEST)
  expect "$digest" cli -h "$(address $c)" DEBUG DIGEST
  for node in $a $b $c; do expect 0 inspect .RestartCount "$node"; done
  passed "an empty replica gets the same data by one full sync under overwrites"
  passed "peaks in MiB: primary $(peak_mib $a), replica $(peak_mib $b), new replica $(peak_mib $c)"
}

start_docker() {
  mkdir /dev/pts /dev/shm
  ln -s /proc/self/fd /dev/fd
  mount -t devpts devpts /dev/pts
  mount -t tmpfs tmpfs /dev/shm
  mount -t tmpfs tmpfs /run
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  mount -t securityfs securityfs /sys/kernel/security
  hostname guest
  ip link set lo up
  modprobe overlay
  ulimit -n 1048576
  setsid --fork dockerd &>/dev/console
  await '[0-9]*' docker version --format '{{.Server.Version}}'
  passed "Docker $output and Compose $(docker compose version --short) run on Linux $(uname -r)"
}

build_image() {
  docker import - "$(sed -n 's/^FROM \(.*debian:.*\)/\1/p' deploy/docker/Dockerfile)" </dev/vdb
  run_documented README.md 'docker build'
  # The checks of Compose remove the first name.
  docker tag eagledb built
  passed "the README's command builds the image"
}

# Runs a function up to its first error. An OOM kill in the guest is also a failure.
run_step() {
  local kills id
  kills=$(oom_kills)
  (
    set -eE
    trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
    trap 'kill $(jobs -pr) 2>/dev/null || true' EXIT
    "$1"
    expect "$kills" oom_kills
  ) 3>&1 &>"/tmp/$1.log"
  # Within a condition, the subshell would ignore `set -e`.
  (($? != 0)) || return 0
  failures=$((failures + 1))
  echo "FAILED: $1"
  tail -n 30 "/tmp/$1.log"
  dmesg | grep -E 'Killed process|nvme.* timeout'
  for id in $(docker ps --all --quiet); do
    inspect '.Name}} {{json .State' "$id"
    docker logs --tail 25 "$id"
  done
}

stty -F /dev/ttyS1 -opost
failures=0
for step in start_docker build_image; do
  run_step "$step"
  ((failures == 0)) || exit 1
done
for check in "${checks[@]}"; do
  run_step "check_$check"
  {
    docker ps --all --quiet | xargs --no-run-if-empty docker rm --force
    docker volume prune --all --force
    docker tag built eagledb
  } &>/dev/null
done
echo "failed checks: $failures"
# Waits until the serial port has sent all output.
stty -F /dev/ttyS1 drain opost
