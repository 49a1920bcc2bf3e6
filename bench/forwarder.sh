#!/usr/bin/env bash
# Compares `tenure forward` with HAProxy in TCP mode, interleaved, and measures its idle connections.
# Needs root, and the Debian packages haproxy, iperf3 and postgresql-15.
#
#   bench/forwarder.sh FOLDER_OF_BINARIES [ROUNDS]
set -euo pipefail

PATH="$(realpath "$1"):/usr/lib/postgresql/15/bin:$PATH"
rounds=${2:-5}
port=25400
work=$(mktemp -d)
chmod 777 "$work"
cd "$work"
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$work"' EXIT

# Each server has the port of its name here, that plus 1 for the forwarder, and plus 2 for HAProxy.
postgres=$((port + 10)) iperf=$((port + 20)) idle=$((port + 30))
export TENURE_ENDPOINTS=127.0.0.1:$port PGHOST=127.0.0.1 PGUSER=postgres PGDATABASE=postgres
url=http://$TENURE_ENDPOINTS
tenured --data-dir member --listen-client-urls "$url" --advertise-client-urls "$url" \
  --listen-peer-urls "http://127.0.0.1:$((port + 1))" 2> member.log &

as_postgres=(setpriv --reuid postgres --regid postgres --init-groups)
"${as_postgres[@]}" initdb --auth trust data > /dev/null
"${as_postgres[@]}" postgres -D data -p "$postgres" -k "$work" 2> postgres.log &
iperf3 --server --bind 127.0.0.1 --port "$iperf" > /dev/null &

printf 'defaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n' > haproxy.cfg
for server in "$postgres" "$iperf" "$idle"; do
  printf 'listen p%s\n bind 127.0.0.1:%s\n server s 127.0.0.1:%s\n' "$server" $((server + 2)) "$server" >> haproxy.cfg
  tenure elect "p$server" --value "127.0.0.1:$server" -- sleep infinity 2> /dev/null &
  tenure forward "p$server" --listen "127.0.0.1:$((server + 1))" 2> /dev/null &
  forwarder=$!
done
haproxy -db -f haproxy.cfg &
until pg_isready --quiet --port $((postgres + 1)) || ((SECONDS > 60)); do sleep 1; done
pgbench --port $((postgres + 1)) --initialize --quiet

select_rate() {
  pgbench --port $((postgres + $1)) --select-only --client "$2" --time 3 2> /dev/null | awk '/^tps/ { print $3 }'
}
copy_rate() {
  iperf3 --client 127.0.0.1 --port $((iperf + $1)) --time 2 --format m | awk '/receiver/ { print $7 }'
}

# Prints the median of the rounds' ratios: compare TITLE FUNCTION [ARGUMENT]
compare() {
  for _ in $(seq "$rounds"); do echo "$("$2" 1 "${3:-}") $("$2" 2 "${3:-}")"; done |
    awk '{ print $1 / $2 }' | sort --general-numeric-sort |
    awk -v title="$1" '{ all[NR] = $1 } END { printf "%s: %.2f of HAProxy (%.2f to %.2f)\n", title, all[int((NR + 1) / 2)], all[1], all[NR] }'
}
compare "pgbench, 1 client" select_rate 1
compare "pgbench, 16 clients" select_rate 16
compare "bulk copy" copy_rate

# Each connection passes a byte in both directions before it falls idle.
ulimit -n "$(ulimit -Hn)"
python3 - "$idle" "$forwarder" "$(ulimit -n)" << 'END'
import socket, sys
port, forwarder, files = map(int, sys.argv[1:])
listener, pairs = socket.create_server(("127.0.0.1", port)), []
for _ in range(min(10_000, files // 2 - 64)):
    pair = socket.create_connection(("127.0.0.1", port + 1)), listener.accept()[0]
    for sender, receiver in (pair, pair[::-1]):
        sender.send(b"x")
        assert receiver.recv(1) == b"x"
    pairs.append(pair)
resident = next(line for line in open(f"/proc/{forwarder}/status") if line.startswith("VmRSS"))
print(f"{len(pairs)} idle connections: {int(resident.split()[1]) // 1024} MiB")
END
