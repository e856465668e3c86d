# Makes the first PRIMARIES of the NODES pods of the StatefulSet NAME primaries, and the others
# their replicas. It can be repeated after a failure, and leaves a finished cluster alone.
cli() { timeout 30 redis-cli ${TLS_OPTIONS-} -h "$NAME-$1.$NAME-nodes" "${@:2}"; }
info() { cli "$1" CLUSTER INFO | tr -d '\r' | sed -n "s/^cluster_$2://p"; }
setting() { cli "$1" CONFIG GET "$2" | tail -n 1; }
fail() { echo "$*" >&2; exit 1; }

has_slots=0
for ((node = 0; node < NODES; node++)); do
  slots=$(info $node slots_assigned)
  [[ $slots != 16384 ]] || exit 0
  [[ $slots == 0 ]] || has_slots=1
  [[ $(info $node known_nodes) -ge $NODES ]] || fail "$NAME-$node does not know all nodes yet"
  zone[node]=$(setting $node cluster-zone)
  machine[node]=$(setting $node cluster-announce-human-nodename)
  primary[node]=$((node % PRIMARIES))
done

# Counts the zones and machines that these nodes share with others of their replication groups.
count_conflicts() {
  conflicts=0
  for node; do
    for ((other = 0; other < NODES; other++)); do
      ((other != node && primary[other] == primary[node])) || continue
      [[ ${zone[other]} != "${zone[node]}" ]] || ((++conflicts))
      [[ ${machine[other]} != "${machine[node]}" ]] || ((++conflicts))
    done
  done
}
swap() { local first=${primary[$1]}; primary[$1]=${primary[$2]} primary[$2]=$first; }

# Two replicas swap their primaries as long as that removes a conflict.
has_improved=1
while ((has_improved)); do
  has_improved=0
  for ((a = PRIMARIES; a < NODES; a++)); do
    for ((b = a + 1; b < NODES; b++)); do
      count_conflicts $a $b
      before=$conflicts
      swap $a $b
      count_conflicts $a $b
      if ((conflicts < before)); then has_improved=1; else swap $a $b; fi
    done
  done
done

# Once there are slots, a replica may have keys, which it would drop for those of another primary.
for ((node = PRIMARIES; node < NODES && !has_slots; node++)); do
  reply=$(cli $node CLUSTER REPLICATE "$(cli "${primary[node]}" CLUSTER MYID)")
  [[ $reply == OK ]] || fail "$NAME-$node: $reply"
done
# Slots come last: once all have owners, a node without a role takes one by itself. A range that
# an earlier attempt has assigned is refused.
for ((node = 0; node < PRIMARIES; node++)); do
  cli $node CLUSTER ADDSLOTSRANGE $((16384 * node / PRIMARIES)) $((16384 * (node + 1) / PRIMARIES - 1))
done
[[ $(info $((PRIMARIES - 1)) slots_assigned) == 16384 ]] || fail "some slots have no owner yet"
