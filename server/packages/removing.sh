#!/bin/sh
# Runs before the package is removed, and before an upgrade, when the server goes on.
set -e

if [ -d /run/systemd/system ] && { [ "$1" = remove ] || [ "$1" = 0 ]; }; then
  systemctl disable --now tenure-backup.timer tenured.service
fi
