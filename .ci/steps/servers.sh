#!/usr/bin/env bash
# Reloads, stops and transfers gunicorn and Celery under `tenure`, and fails if they lose work.
#
# TENURE_BIN: the directory of tenured and tenure, if not target/debug.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

# Celery imports `packaging` for Redis without depending on it.
tools="$(python_tools servers gunicorn==27.0.1 celery==5.7.0 redis==8.2.1 packaging==26.4)"
PATH="$(realpath "${TENURE_BIN:-$binaries}"):$tools:$PATH" exec python3 -B clients/cli/tests/servers/check.py
