#!/usr/bin/env bash
# Follows docs/operations/production.md on hosts with systemd: upgrades a stopped bundle of 0.4.0. A lock and
# Patroni's primary must then survive another package, a renewal of the certificates, a rotation of the
# CA and a changed setting. Needs root, and takes a few minutes.
#
#   bundle-lifetime.sh [DEBIAN_PACKAGE [FOLDER]]    by default, that in dist/; FOLDER has 0.4.0's binaries
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh
source server/packages/checks/bundle-lib.sh

package="${1:-$(echo dist/tenure_*_amd64.deb)}"
# The commit of 0.4.0, whose package owns tenured.yml, and whose script keeps no copy of certificates.
former=dd980f5ca69410ef9f9a14c6833249d1b5943eb0
programs="${2:-$(.ci/fetch/earlier-releases.sh "$former")}"
# The files of the clients, which Patroni's user must be able to reach.
node="$(mktemp -d)"
patroni=

finish() {
  if [ -n "$patroni" ] && kill "$patroni"; then wait "$patroni" || true; fi
  rm -rf "$node"
  hosts destroy
}

eventually() {
  for _ in $(seq 120); do if "$@" > /dev/null 2>&1; then return; else sleep 1; fi; done
  "$@" || die "'$*' still fails"
}

# Makes $home/former.deb. dpkg asks only about a conffile that the two packages ship differently.
pack_former() (
  nfpm="$(packaging_tools)/nfpm"
  export ROOT="$home/former/root" ARCH=amd64 VERSION=0.4.0-former
  install -D --target-directory="$ROOT/usr/bin" "$programs"/{tenure,tenured}
  git archive "$former" server/packages examples/deploy | tar --extract --directory="$home/former"
  cd "$home/former"
  mkdir -p "$ROOT"/{etc/tenure,usr/lib/systemd/system}
  sed '1i # An earlier version.' server/packages/tenured.yml > "$ROOT/etc/tenure/tenured.yml"
  cp examples/deploy/*.{service,timer} "$ROOT/usr/lib/systemd/system"
  sed -i 's|/usr/local/bin/|/usr/bin/|' "$ROOT"/usr/lib/systemd/system/*
  "$nfpm" package --config server/packages/nfpm.yaml --target "$home/former.deb" > /dev/null
)

# Gives files of the bundle to the lock's holder and to Patroni.
give() {
  install -D --target-directory="$home/shared/app" "${@/#/$bundle/}"
  install --owner=postgres --mode=0600 --target-directory="$node" "${@/#/$bundle/}"
}

start_patroni() {
  local python
  python="$(TENURED="$programs/tenured" bash -c 'source examples/patroni/setup && echo "$python"')"
  chown postgres "$node"
  cat > "$node/patroni.yml" << EOF
scope: demo
name: n1
etcd3:
  hosts: 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
  protocol: https
  cacert: $node/ca.crt
  cert: $node/patroni.crt
  key: $node/patroni.key
restapi: {listen: "127.0.0.1:8008", connect_address: "10.0.0.$admin:8008"}
bootstrap: {dcs: {}, initdb: [no-sync]}
postgresql:
  listen: 127.0.0.1:5432
  connect_address: 10.0.0.$admin:5432
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: $node/data
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  parameters: {unix_socket_directories: ""}
EOF
  server/packages/checks/hosts.sh "$home" net "$admin" setpriv --reuid=postgres --regid=postgres --init-groups \
    env -i --chdir="$node" HOME="$node" PATH=/usr/bin "$python" -m patroni patroni.yml > "$node/log" 2>&1 &
  patroni=$!
}

# Prints what changes if the lock or the leader key is lost, even briefly.
holders() {
  on "$admin" systemctl is-active --quiet holder &&
    on "$admin" curl --silent --fail --output /dev/null http://127.0.0.1:8008/primary &&
    tenure show jobs/held -o json | grep -o '"token": *[0-9]\+' &&
    tenure get /service/demo/leader -o json | grep -o '"createRevision": *[0-9]\+'
}

check_holders() {
  [ "$(holders)" = "$first_holders" ] || die "the lock or the primary is lost: $(tail -n 30 "$node/log")"
  if grep -i demot "$node/log"; then die "the primary was demoted"; fi
}

update_hosts() {
  for number in 1 2 3; do deploy "$number" "m$number"; done
  check_holders
}

upgrade() {
  on "$1" sh -c 'apt install --yes --reinstall /mnt/new.deb <&-' > "$home/output" 2>&1 || die "$(< "$home/output")"
}

# Replaces a certificate on a host, which `install` must keep until it is removed.
check_replaced_certificate() {
  local file="$home/$1/root/etc/tenure/backup.crt"
  cp "$bundle/root.crt" "$file"
  refused "have changed since they were installed: backup.crt" deploy "$1" "m$1"
  cmp "$bundle/root.crt" "$file"
  rm "$file"
}

# Prints a metric of all members.
metric() {
  on "$admin" curl --silent --fail 'http://10.0.0.[1-3]:2381/metrics' | grep "^$1 "
}

as_old_root() { tenure get colour --cert /mnt/root.crt --key /mnt/root.key --endpoints "10.0.0.$1"; }

trap finish EXIT
pack_former
boot "$home/former.deb" "$admin" 1 2 3
start_store
cp "$package" "$home/shared/new.deb"

say "a cluster of 0.4.0"
on "$admin" tenure secure --bundle --hosts m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3 --days 5 --users patroni,app \
  --backup-to store:tenure --rclone-config /mnt/rclone.conf > /dev/null
deploy 1 m1 --init
for number in 2 3; do deploy "$number" "m$number"; done
tenure put colour blue
for user in app patroni; do tenure user add "$user" --no-password; done
tenure grant app lock jobs/
tenure grant patroni keys /service/demo/

say "the upgrade of the stopped members asks nothing, and keeps the settings"
upgrade "$admin"
tenure secure
check_replaced_certificate 1
for number in 1 2 3; do on "$number" systemctl stop tenured; done
for number in 1 2 3; do
  upgrade "$number"
  cmp "$bundle/m$number/tenured.yml" "$home/$number/root/etc/tenure/tenured.yml"
  deploy "$number" "m$number"
done
tenure endpoint health --cluster

say "a lock and a primary outlast another package on each host"
give ca.crt {app,patroni}.{crt,key}
on "$admin" systemd-run --quiet --unit=holder tenure lock jobs/held --endpoints 10.0.0.1,10.0.0.2,10.0.0.3 \
  --cacert /mnt/app/ca.crt --cert /mnt/app/app.crt --key /mnt/app/app.key -- sleep infinity
start_patroni
eventually holders
first_holders="$(holders)"
for number in 1 2 3; do
  upgrade "$number"
  deploy "$number" "m$number"
  tenure endpoint health --cluster
done
check_holders

say "doctor names a caller, and one run renews all certificates"
names_caller() { { tenure doctor || true; } | grep -E 'is called by the user "(app|patroni)"'; }
eventually names_caller
tenure secure --days 365
for certificate in "$bundle"/{,m?/}*.crt; do
  openssl x509 -in "$certificate" -noout -checkend $((360 * 86400)) > /dev/null || die "$certificate was not renewed"
done
check_replaced_certificate 2
update_hosts
give {app,patroni}.{crt,key}

say "the CA is rotated"
cp "$bundle"/root.{crt,key} "$home/shared"
tenure secure --rotate-ca trust
update_hosts
give ca.crt
tenure secure --rotate-ca issue
update_hosts
give {app,patroni}.{crt,key}
for number in 1 2 3; do as_old_root "$number"; done
tenure secure --rotate-ca retire
update_hosts
give ca.crt
for number in 1 2 3; do refused UnknownCA as_old_root "$number"; done

say "a setting is changed, which restarts the members, so that the clients need their new files"
for number in 1 2 3; do echo "quota-backend-bytes: 3000000000" >> "$bundle/m$number/tenured.yml"; done
update_hosts
[ "$(metric etcd_server_quota_backend_bytes | awk '$2 == 3e9' | wc -l)" = 3 ] || die "a member lacks the setting"
check_cluster 3
for number in 1 2 3; do refused UnknownCA as_old_root "$number"; done

say "a backup counts only once it is copied"
for number in 1 2 3; do on "$number" systemctl stop tenure-backup.{timer,service}; done
stored="$(metric tenure_last_backup_timestamp_seconds)"
on 1 mv /etc/tenure/rclone.conf .
refused "tenure-backup.service failed" on 1 systemctl start tenure-backup.service
on 1 journalctl --unit=tenure-backup.service --output=cat | grep "saved, but --copy-command failed"
[ "$(metric tenure_last_backup_timestamp_seconds)" = "$stored" ] || die "a backup counts although its copy failed"
on 1 mv rclone.conf /etc/tenure
on 1 systemctl start tenure-backup.service
[ "$(metric tenure_last_backup_timestamp_seconds)" != "$stored" ] || die "a copied backup does not count"
for backup in "$home"/1/root/var/lib/tenure-backup/*.db; do cmp "$backup" "$home/$admin/root/srv/tenure/${backup##*/}"; done

say "the holders outlast the leases that they had at the last restart"
renewals() { grep -c "the leader with the lock" "$node/log"; }
# Patroni logs this every 10 seconds, and its lease lasts 30.
enough=$(($(renewals) + 4))
has_renewed() { [ "$(renewals)" -ge "$enough" ]; }
eventually has_renewed
check_holders

say "a purge removes the settings of an upgraded package, and a new installation creates them"
on 3 apt purge --yes tenure > /dev/null 2>&1
[ ! -e "$home/3/root/etc/tenure" ] || die "the purge has left /etc/tenure"
upgrade 3
cmp server/packages/tenured.yml "$home/3/root/etc/tenure/tenured.yml"
