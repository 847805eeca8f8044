# Arguments: drain|remove STATEFULSET REPLICAS
# Takes the storage nodes beyond that number out of service: `drain` while they run, and `remove` after they have stopped.
set -eu
action=$1
pods=$(torchfs-csi surplus-pods "$2" "$3")
# A rollback that removes no pod must also work while the cluster is down.
[ -n "$pods" ] || exit 0

connect
table=$(torchfs node ls)
nodes=
for pod in $pods; do
    nodes="$nodes $(printf '%s\n' "$table" | sed -n "s/^ *\([0-9][0-9]*\)  *$pod\..*/\1/p")"
done

case $action in
drain)
    # All are marked first, so that no shard moves to a node that leaves too.
    for node in $nodes; do torchfs node drain "$node"; done
    for node in $nodes; do torchfs node drain "$node" --wait; done
    ;;
remove)
    # The cluster refuses until it counts the node as down. The Job has the deadline.
    for node in $nodes; do
        until torchfs node rm "$node"; do sleep 3; done
    done
    ;;
esac
