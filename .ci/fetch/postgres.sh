#!/usr/bin/env bash
# Installs PostgreSQL for the example that it has a part in. Needs apt and, unless it is there already, root; may be run again.
set -euo pipefail

exec "$(dirname "$0")/install.sh" postgresql-15
