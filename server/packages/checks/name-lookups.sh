#!/usr/bin/env bash
# Tests that the binaries in a Debian package look up names on a distribution other than the one
# that built them: with Debian 13's glibc and name service modules, under the `hosts` lines that
# common systems have in /etc/nsswitch.conf. Needs root.
#
#   server/packages/checks/name-lookups.sh PACKAGE.deb
set -euo pipefail
# shellcheck source=.ci/lib.sh
source "$(dirname "$0")/../../../.ci/lib.sh"

libraries="$cache/debian-13-libraries"
hosts_lines=(
  'files dns'
  'files mdns4_minimal [NOTFOUND=return] dns'
  'files myhostname resolve [!UNAVAIL=return] dns'
  'files dns myhostname'
)

# Downloads the libraries from this machine's Debian mirror, without changing the state of its apt.
fetch_libraries() {
  local apt="$home/apt" mirror
  # shellcheck disable=SC2016 # a field of apt, not a command
  mirror="$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' | sed -n 's/^bookworm //p' | sed -n 1p)"
  local options=(-qq -o "Dir::Etc::SourceList=$apt/sources.list" -o Dir::Etc::SourceParts=-
    -o "Dir::State::Lists=$apt/lists" -o "Dir::Cache=$apt" -o Dir::State::status=/dev/null
    -o Acquire::Languages=none -o APT::Sandbox::User=root)

  mkdir -p "$apt/lists/partial" "$apt/packages" "$cache"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" > "$apt/sources.list"
  apt-get "${options[@]}" update
  (cd "$apt/packages" && apt-get "${options[@]}" download libc6 libcap2 libgcc-s1 libnss-mdns libnss-myhostname libnss-resolve)
  mv "$apt/packages" "$libraries"
}

# The test has a network of its own, so that its queries reach only the server that it starts.
if [ "${1:-}" != --isolated ]; then
  package="$(realpath "${1:?usage: name-lookups.sh PACKAGE.deb}")"
  home="$(mktemp -d)"
  trap 'rm -rf "$home"' EXIT

  "$(dirname "$0")/../../../.ci/fetch/install.sh" iproute2
  if [ ! -d "$libraries" ]; then fetch_libraries; fi
  for file in "$libraries"/*.deb "$package"; do dpkg-deb --extract "$file" "$home/root"; done
  ln -s usr/lib usr/lib64 "$home/root"
  mkdir "$home/root/dev"
  cp --archive /dev/random /dev/urandom "$home/root/dev"

  unshare --net "$0" --isolated "$home/root"
  exit
fi

root="$2"
pids=()
stop() {
  if [ "${#pids[@]}" -gt 0 ]; then kill "${pids[@]}" 2> /dev/null || true; fi
  wait
}
trap stop EXIT

fail() {
  tail -n 5 "$root"/*.log >&2
  echo "name-lookups.sh: $*; /etc/nsswitch.conf has '$(cat "$root/etc/nsswitch.conf")'" >&2
  exit 1
}
tenure() { chroot "$root" /usr/bin/tenure "$@"; }

# Starts a server: start NAME CLIENT_PORT PEER_HOST FLAG... The peer port is the next one.
start() {
  local name="$1" client="http://127.0.0.1:$2" peer_port=$(($2 + 1)) peer_host="$3"
  shift 3
  : > "$root/$name.log"
  chroot "$root" /usr/bin/tenured --name "$name" --data-dir "/$name" --listen-client-urls "$client" \
    --advertise-client-urls "$client" --listen-peer-urls "http://127.0.0.1:$peer_port" \
    --initial-advertise-peer-urls "http://$peer_host:$peer_port" "$@" >> "$root/$name.log" 2>&1 &
  pids+=($!)
}

# Waits until a process logs a text, by default that it serves clients: await NAME PID [TEXT].
await() {
  local deadline=$((SECONDS + 120)) code=0
  until grep -qs "${3:-ready to serve client requests}" "$root/$1.log"; do
    if ! kill -0 "$2" 2> /dev/null; then
      wait "$2" || code=$?
      fail "$1 exited with code $code"
    fi
    if [ "$SECONDS" -gt "$deadline" ]; then fail "$1 did not become ready"; fi
    sleep 0.1
  done
}

ip link set lo up
echo '127.0.0.1 in-hosts-file' > "$root/etc/hosts"
echo 'nameserver 127.0.0.1' > "$root/etc/resolv.conf"
echo 'hosts: files dns' > "$root/etc/nsswitch.conf"

# Another tenured is the DNS server.
start dns 2379 127.0.0.1 --listen-dns 127.0.0.1:53
await dns "${pids[0]}"
"$root/usr/bin/tenure" register in-dns --host 127.0.0.1 --port 1 --ttl 10m -- sleep 1h > "$root/register.log" 2>&1 &
pids=($! "${pids[@]}")
await register "${pids[0]}" 'registered as'

for line in "${hosts_lines[@]}"; do
  echo "hosts: $line" > "$root/etc/nsswitch.conf"

  # Two members find each other by name, while the name of the third does not exist.
  cluster=a=http://in-hosts-file:3001,b=http://in-dns.service.tenure:3011,c=http://missing.service.tenure:3021
  rm -rf "${root:?}"/{a,b}
  tenure init --data-dir /a > "$root/init.log" 2>&1 || fail "tenure init exited with code $?"
  start a 3000 in-hosts-file --initial-cluster "$cluster"
  start b 3010 in-dns.service.tenure --initial-cluster "$cluster"
  await a "${pids[2]}"
  await b "${pids[3]}"

  for host in in-hosts-file in-dns.service.tenure; do
    tenure put colour blue --endpoints "$host:2379" > /dev/null || fail "tenure exited with code $? for $host"
  done
  code=0
  tenure put colour red --endpoints missing.service.tenure:2379 --dial-timeout 1 2> "$root/missing.log" || code=$?
  if [ "$code" = 0 ] || [ "$code" -ge 128 ]; then fail "tenure exited with code $code for a missing name"; fi

  kill "${pids[@]:2}"
  wait "${pids[@]:2}" || fail "a server exited with code $?"
  pids=("${pids[@]:0:2}")
  echo "name lookups work with 'hosts: $line'"
done
