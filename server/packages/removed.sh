#!/bin/sh
# Runs after the package was removed. Data stay until Debian's `purge`.
set -e

if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
fi
if [ "$1" = purge ]; then
  rm -rf /var/lib/tenure /etc/tenure
  rm -f /etc/systemd/system/tenured.service.d/bundle.conf /etc/systemd/system/tenure-backup.service.d/bundle.conf
  if getent passwd tenure > /dev/null; then
    userdel tenure
  fi
fi
