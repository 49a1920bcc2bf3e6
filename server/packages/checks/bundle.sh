#!/usr/bin/env bash
# Follows docs/operations/production.md on hosts with systemd: sets up three members, grows to five, replaces
# one, and recovers from the loss of the majority. Needs root, and takes a few minutes.
#
#   bundle.sh [DEBIAN_PACKAGE]    by default, that in dist/
set -euo pipefail
cd "$(dirname "$0")/../../.."
source .ci/lib.sh
source server/packages/checks/bundle-lib.sh

package="${1:-$(echo dist/tenure_*_amd64.deb)}"

set_data_aside() {
  on "$1" sh -c 'systemctl stop tenured && mv /var/lib/tenure/data /var/lib/tenure/old'
}

trap 'hosts destroy' EXIT
boot "$package" "$admin" 1 2 3
start_store

say "three members wait for --init"
members=m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3
on "$admin" tenure secure --bundle --hosts "$members" --backup-to store:tenure --rclone-config /mnt/rclone.conf
deploy 1 m1 | grep "does not serve yet"
deploy 2 m2 | grep "does not serve yet"
deploy 1 m1 --init
deploy 3 m3
tenure put colour blue
check_cluster 3
on "$admin" curl --silent --fail http://10.0.0.1:2381/metrics | grep '^etcd_server_has_leader 1'
ls "$home/$admin"/root/srv/tenure/*.db

say "mistakes are refused"
refused "has data" deploy 1 m1 --init
refused "has the data of the member m1" deploy 1 m2
echo "enable-v2: true" >> "$home/1/root/etc/tenure/tenured.yml"
refused "was edited" deploy 1 m1
echo "enable-v2: true" >> "$bundle/m1/tenured.yml"
on 3 systemctl stop tenured
refused "could cost the quorum" deploy 1 m1
on 3 systemctl start tenured

say "five members"
boot "$package" 4 5
members+=,m4=10.0.0.4,m5=10.0.0.5
tenure secure --hosts "$members"
for number in 4 5; do
  tenure member add "m$number" --peer-urls "https://10.0.0.$number:2380"
  deploy "$number" "m$number"
done
for number in 1 2 3; do deploy "$number" "m$number"; done
check_cluster 5

say "the first member moves to a new host"
hosts down 1
boot "$package" 6
rm -r "$bundle/m1"
tenure secure --hosts "${members/10.0.0.1/10.0.0.6}"
tenure member replace m1 --peer-urls https://10.0.0.6:2380
deploy 6 m1
for number in 2 3 4 5; do deploy "$number" "m$number"; done
check_cluster 5

say "three hosts are lost, and a copied backup is restored on the other two"
hosts down 3 4 5
for number in 2 6; do set_data_aside "$number"; done
rm -r "${bundle:?}"/m{3,4,5}
members=m1=10.0.0.6,m2=10.0.0.2
tenure secure --hosts "$members"
refused "has backups" deploy 2 m2 --init

backups=("$home/$admin"/root/srv/tenure/*[0-9].db)
cp "${backups[-1]}" "$home/shared/backup.db"
on 2 tenure snapshot restore /mnt/backup.db --data-dir /var/lib/tenure/data
deploy 2 m2
deploy 6 m1
on 2 timeout 120 sh -c 'until systemctl is-active --quiet tenured; do sleep 1; done'

say "a lost host returns, stops, and is added again"
hosts up 3
on 3 timeout 60 sh -c 'until systemctl is-failed --quiet tenured; do sleep 1; done'
set_data_aside 3
tenure secure --hosts "$members,m3=10.0.0.3"
tenure member add m3 --peer-urls https://10.0.0.3:2380
deploy 3 m3
deploy 2 m2
deploy 6 m1
check_cluster 3

say "a member and its timer return after a power cut"
hosts down 2
hosts up 2
check_cluster 3
on 2 systemctl is-active tenure-backup.timer
