#!/usr/bin/env bash
# Runs one of three Redis nodes, as the primary if it is elected and as a replica otherwise. Exits
# when Redis does. docs/guides/elect-a-primary.md explains why a write that `WAIT 1` has confirmed survives.
set -euo pipefail
[[ $# = 3 && $1 = n[123] ]] || { echo "usage: node.sh n1|n2|n3 HOST:PORT DIRECTORY" >&2; exit 2; }
name=$1 address=$2 status=0
tenure --version > /dev/null
PATH="$(realpath "$(dirname "$0")"):$PATH"
export ELECTION=cache/main
mkdir -p "$3"
cd "$3"
exec 8> node.lock
flock --wait 10 8 || { echo "another node is using $3" >&2; exit 1; }

# A snapshot would bring back an old offset, without the writes that this node has confirmed since.
rm -f dump.rdb temp-*.rdb leader
[ -e stage ] || echo 0 > stage

# Runs a command in the background. It ends with this script, even after SIGKILL.
start() { setpriv --pdeathsig TERM "$@" & }

# Stops the candidate first, so that a primary can hand over its last writes.
stop() { for job in %3 %2 %1; do { kill $job && wait $job; } 2> /dev/null || true; done; }
trap stop EXIT

# Port 0 makes a replica without a primary. Clients may write only while role.sh permits it. They
# cannot leave database 0, because database 1 has the epoch.
cat > redis.conf << END
bind ${address%:*}
port ${address#*:}
protected-mode no
unixsocket redis.sock
logfile redis.log
save ""
replicaof 127.0.0.1 0
replica-read-only no
masteruser replica
repl-diskless-sync-delay 0
repl-ping-replica-period 2
repl-timeout 10
user default on nopass ~* &* +@all -@admin -@write -select +select|0
user agent on nopass ~* &* +@all
user replica off +psync +replconf +ping
END
cat > leader.tpl << END
{{ leader_epoch("$ELECTION") | default("") }}:{{ leader("$ELECTION") | default("") }}
END

start redis-server ./redis.conf
start tenure render leader.tpl=leader --debounce 10ms -- role.sh follow "$address" > /dev/null
start role.sh campaign "$name" "$address"
wait -n || status=$?

# Only Redis's own log says why it has stopped, or could not start.
echo "a process of node $name has exited with status $status; $PWD/redis.log ends with:" >&2
tail -n 3 redis.log >&2
((status == 0))
