#!/usr/bin/env bash
# Installs the Debian packages of all steps, and the other tools that several steps share. Steps run
# side by side, so none may install these by itself.
set -euo pipefail
cd "$(dirname "$0")/../.."

.ci/fetch/install.sh bind9-dnsutils chromium curl debootstrap dnsmasq-base e2fsprogs etcd-client faketime \
  haproxy iproute2 jq mount nftables nginx openssl postgresql-15 procps prometheus-alertmanager \
  python3-venv redis-server rpm systemd umoci unbound vip-manager
# What Debian's Patroni needs. Its own package would start a service, so peers.sh only unpacks it.
.ci/fetch/install.sh python3-dateutil python3-etcd python3-psutil python3-psycopg2 python3-yaml

.ci/peers.sh > /dev/null
.ci/fetch/console-tools.sh > /dev/null
bash grafana/setup
clients/node/build
