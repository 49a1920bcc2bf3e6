#!/usr/bin/env bash
# Replaces 40 instances behind HAProxy and nginx while Tenure's leader is killed, and fails if a
# request is lost. Takes about a minute.
#
# TENURE_BIN: the directory of tenured and tenure, if not target/debug.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

PATH="$PATH:/usr/sbin" exec python3 server/tests/rolling_deploy/deploy.py \
  "${TENURE_BIN:-$binaries}"
