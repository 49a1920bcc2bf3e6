#!/usr/bin/env bash
# Installs the programs that the fault tests need: for namespaces and packet filters (iproute2, nftables), for file systems in a
# file (e2fsprogs, mount), and a library that changes a process's time of day (faketime). Needs root, and can be run repeatedly.
set -euo pipefail

exec "$(dirname "$0")/../../../.ci/fetch/install.sh" iproute2 nftables e2fsprogs mount faketime
