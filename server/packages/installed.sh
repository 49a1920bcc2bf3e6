#!/bin/sh
# Runs after the installation, and after an upgrade.
set -e

if ! getent passwd tenure > /dev/null; then
  useradd --system --user-group --home-dir /var/lib/tenure --no-create-home --shell /usr/sbin/nologin tenure
fi
install --directory --owner=tenure --group=tenure --mode=0700 /var/lib/tenure
# From then on, the file belongs to the operator or to a bundle.
if [ "$1" = configure ] && [ -z "$2" ] && [ ! -e /etc/tenure/tenured.yml ]; then
  install -D --mode=0644 /usr/share/tenure/tenured.yml /etc/tenure/tenured.yml
fi

if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  # Restarts the server only if it runs, and waits until it serves clients. That needs a quorum, so
  # the wait has a limit; the server keeps starting after it.
  if ! timeout 120 systemctl try-restart tenured.service; then
    echo "tenured does not serve clients yet. Check 'systemctl status tenured' before you upgrade the next member." >&2
  fi
fi
# Debian gives the former version after "configure", RPM the number of installed versions.
if [ "$1" = configure ] && [ -z "$2" ] || [ "$1" = 1 ]; then
  echo "Start a single server with 'systemctl enable --now tenured'. Its settings are in /etc/tenure/tenured.yml."
  echo "For a cluster, run this host's install script from 'tenure secure --bundle' instead."
fi
