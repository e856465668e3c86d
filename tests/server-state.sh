#!/usr/bin/env bash
# Prints what a server is doing: its threads, INFO and clients. A failed test does so for its servers.
#
#   tests/server-state.sh PID
#   tests/server-state.sh --timeout SECONDS COMMAND...
#
# The second form runs a command that may hang, such as a benchmark. After the timeout it prints the
# state and the log of each process that the command has started, ends them, and exits with 124.
set -u
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/install.sh"

print_state() {
  local pid=$1 task port enter=()
  echo "----- process $pid: $(tr '\0' ' ' <"/proc/$pid/cmdline")"
  echo "thread, state, user and system ticks, kernel function:"
  for task in "/proc/$pid/task"/*; do
    echo "$(<"$task/comm") $(sed 's/.*) //' "$task/stat" | cut -d' ' -f1,12,13) $(<"$task/wchan")"
  done
  port=$(tr '\0' '\n' <"/proc/$pid/cmdline" | sed -n '/^--port$/{n;p}' | tail -n 1)
  [ -n "$port" ] || return 0
  [ "/proc/$pid/ns/net" -ef /proc/self/ns/net ] || enter=(nsenter --target "$pid" --net)
  timeout 3 ${enter[@]+"${enter[@]}"} bash -c \
    'exec 3<>"/dev/tcp/127.0.0.1/$0" && printf "INFO\r\nCLIENT LIST\r\nQUIT\r\n" >&3 && cat <&3' "$port" |
    tr -d '\r' | awk '/^(#|id=)/ { print "" } !/^id=/ || ++clients <= 20 { printf "%s ", $0 }' | cat -s
  echo
}

case "${1-}" in
  '' | -h | --help) show_usage ;;
  --timeout)
    # With job control, the command gets a process group of its own.
    set -m
    "${@:3}" &
    group=$!
    trap 'kill -- "-$group" 2>/dev/null' EXIT
    if timeout "$2" tail --pid "$group" -f /dev/null; then
      wait "$group"
      exit
    fi
    for pid in $(pgrep --pgroup "$group"); do
      print_state "$pid"
      log=/proc/$pid/fd/2
      [ ! -f "$log" ] || [ "$log" -ef /proc/$$/fd/2 ] || tail -n 40 "$log"
    done
    exit 124
    ;;
  *) print_state "$1" ;;
esac
