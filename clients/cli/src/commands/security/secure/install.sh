#!/bin/sh
# Installs the files of this folder, and starts the member and its hourly backups. Run it as root
# after installing the package, and again whenever the folder has changed.
#
#   install          the member keeps its data, or waits until a cluster includes it
#   install --init   also creates a new, empty cluster: use it once, on one host
set -eu
cd "$(dirname "$0")"

# Seconds to wait for a new member, which may lack a quorum, and for one that was serving.
start_timeout=15
restart_timeout=120

die() {
  echo "install: $*" >&2
  exit 1
}

# Prints a top-level setting of a configuration file: setting NAME [FILE].
setting() {
  sed -n "s/^ *[\"']\{0,1\}$1[\"']\{0,1\} *: *//p" "${2:-tenured.yml}" | sed -e 's/  *#.*//' -e "s/^[\"']//" -e "s/[\"']* *\$//"
}

as_tenure() {
  (cd / && runuser -u tenure -- "$@")
}

member_state() {
  systemctl show --property=SubState --value tenured.service
}

# Succeeds if the settings differ from those with which the last run has started the member.
settings_changed() {
  ! cmp -s tenured.yml "$installed/tenured.yml"
}

check_host() {
  [ "$(id -u)" = 0 ] || die "run this script as root"
  id tenure > /dev/null 2>&1 || die "install the package tenure first"
  [ -z "$BACKUP_TO" ] || command -v rclone > /dev/null || die "install rclone first, which copies the backups"
  case $BACKUP_TO in /*) [ -d "$BACKUP_TO" ] || die "$BACKUP_TO does not exist; mount it first" ;; esac

  for path in "$config_dir" "$data_dir"; do
    case $path in /*) ;; *) die "'$path' must be an absolute path" ;; esac
  done
}

# Refuses to overwrite another member's files, or settings that were changed only on this host.
check_installed_files() {
  [ -f "$installed/tenured.yml" ] || return 0

  name="$(setting name "$installed/tenured.yml")"
  if [ "$name" != "$(setting name)" ] && [ -e "$data_dir/IDENTITY" ]; then
    die "this host has the data of the member $name, but this folder is for $(setting name)"
  fi

  for file in tenured.yml backup.env; do
    current="$config_dir/$file"
    [ -f "$current" ] || continue

    lost_edits="$(
      grep -vxFf "$installed/$file" "$current" | grep -vxFf "$file" | sed 's/^/  added: /'
      grep -vxFf "$current" "$installed/$file" | grep -xFf "$file" | sed 's/^/  removed: /'
    )"
    [ -z "$lost_edits" ] || die "$current was edited; make the same change in the bundle, or remove that file:
$lost_edits"
  done
}

# Refuses to overwrite a certificate, key or rclone.conf that was replaced only on this host. After a
# rotation of the CA, that would bring the retired one back.
check_installed_secrets() {
  [ -f "$installed/tenured.yml" ] || return 0

  changed=
  for file in *.crt *.key rclone.conf; do
    current="$config_dir/$file"
    if [ ! -f "$file" ] || [ ! -f "$current" ] || cmp -s "$file" "$current"; then continue; fi

    if [ -f "$installed/$file" ]; then
      cmp -s "$installed/$file" "$current" || changed="$changed $file"
    # Version 0.4.0 kept no copy, but wrote its record after these files.
    elif [ -n "$(find -L "$current" -newercm "$installed/tenured.yml")" ]; then
      changed="$changed $file"
    fi
  done

  [ -z "$changed" ] || die "these files in $config_dir have changed since they were installed:$changed
To keep them, copy them into this host's folder of the bundle, and a new CA with its key also into the
bundle's ca.crt and ca.key. To discard them, remove them from $config_dir."
}

check_init() {
  [ ! -e "$data_dir/IDENTITY" ] ||
    die "$data_dir has data; run this script without --init, or stop tenured and move the data aside"

  for backup in /var/lib/tenure-backup/*.db; do
    [ ! -e "$backup" ] ||
      die "--init creates an empty cluster, but /var/lib/tenure-backup has backups; restore one, or move them aside"
  done
}

ask_member() {
  tenure "$@" --endpoints "$(setting advertise-client-urls)" --cacert ca.crt --cert backup.crt --key backup.key
}

# Refuses to restart a member while another one is down.
check_restart() {
  # A server with other addresses or certificates is not a member of this bundle's cluster.
  ask_member endpoint status > /dev/null 2>&1 || return 0
  # An alarm fails the health of all members, and its remedy may need a restart.
  if ask_member endpoint health > /dev/null 2>&1; then check=health; else check=status; fi

  if ! health="$(ask_member endpoint "$check" --cluster 2>&1)"; then
    echo "$health" >&2
    die "a restart could cost the quorum; repair the other members first, or stop tenured to accept that"
  fi
}

copy_files() {
  install -d -o root -g root -m 755 "$config_dir"
  if [ ! -d "$installed" ] && [ -f "$config_dir/tenured.yml" ]; then
    cp -pn "$config_dir/tenured.yml" "$config_dir/tenured.yml.orig" || true
  fi
  install -d -m 700 "$installed"

  for file in *.crt *.key backup.env rclone.conf tenured.yml; do
    [ -f "$file" ] || continue
    case $file in *.crt) mode=644 ;; *) mode=640 ;; esac
    install -o root -g tenure -m "$mode" "$file" "$config_dir/$file.new"
    [ "$file" != tenured.yml ] || as_tenure env -i PATH="$PATH" tenured config check "$config_dir/$file.new" > /dev/null
    mv "$config_dir/$file.new" "$config_dir/$file"
    case $file in tenured.yml | backup.env) ;; *) cp "$file" "$installed" ;; esac
  done
}

# Lets the units use directories other than those of the package.
configure_units() {
  server=/etc/systemd/system/tenured.service.d/bundle.conf
  backup=/etc/systemd/system/tenure-backup.service.d/bundle.conf
  mkdir -p "${server%/*}" "${backup%/*}"
  echo '[Service]' | tee "$server" > "$backup"

  # A recovery moves these directories aside, so the server must be able to create them.
  for path in "$data_dir" ${wal_dir:+"$wal_dir"}; do
    case $path in /var/lib/tenure | /var/lib/tenure/*) continue ;; esac
    parent="$(dirname "$path")"
    [ -d "$parent" ] || install -d -o tenure -g tenure -m 700 "$parent"
    [ "$(stat -c %U "$parent")" = tenure ] ||
      die "the parent of $path must belong to the user tenure; use a subdirectory such as $path/data"
    echo "ReadWritePaths=\"$parent\"" >> "$server"
  done

  if [ "$config_dir" != /etc/tenure ]; then
    printf 'ExecStart=\nExecStart=%s --config-file "%s/tenured.yml"\n' "$(command -v tenured)" "$config_dir" >> "$server"
    echo "EnvironmentFile=$config_dir/backup.env" >> "$backup"
  fi
  case $BACKUP_TO in /*) echo "ReadWritePaths=\"-$BACKUP_TO\"" >> "$backup" ;; esac
  systemctl daemon-reload
}

# Waits up to this many seconds until the member serves clients. Exits if the member does.
wait_for_member() {
  for _ in $(seq "$1"); do
    sleep 1
    case $(member_state) in
      running) return 0 ;;
      failed | auto-restart)
        journalctl --unit=tenured.service --lines=8 --no-pager --output=cat >&2
        die "the member has exited; the lines above say why"
        ;;
    esac
  done
  return 1
}

case $* in
  '') init=false ;;
  --init) init=true ;;
  *) die "unknown argument '$*'; expected none, or --init" ;;
esac

set -a
# shellcheck source=/dev/null
. ./backup.env
set +a
config_dir="$(dirname "$TENURE_CACERT")"
installed="$config_dir/.installed"
data_dir="$(setting data-dir)"
wal_dir="$(setting wal-dir)"

check_host
check_installed_files
check_installed_secrets
if $init; then check_init; fi
former_state="$(member_state)"
if [ "$former_state" = running ] && settings_changed; then check_restart; fi

configure_units
copy_files

# The server reloads certificates by itself.
if [ "$former_state" != running ] || settings_changed; then systemctl stop tenured.service; fi
if $init; then
  as_tenure tenure init --data-dir "$data_dir" ${wal_dir:+--wal-dir "$wal_dir"} --auth --backup-user backup > /dev/null
fi
systemctl enable --quiet tenured.service tenure-backup.timer
systemctl start --no-block tenured.service tenure-backup.timer
cp tenured.yml backup.env "$installed"

if [ "$former_state" = running ]; then
  wait_for_member "$restart_timeout" ||
    die "the member does not serve clients yet; check 'systemctl status tenured' before you continue with the next host"
elif ! wait_for_member "$start_timeout"; then
  journalctl --unit=tenured.service --lines=1 --no-pager --output=cat
  [ -z "$BACKUP_TO" ] || as_tenure timeout 60 rclone mkdir "$BACKUP_TO" ||
    die "cannot use the destination of the backups; correct it, and run this script again without --init"
  echo "The member is installed, but does not serve yet; the line above says what it waits for."
  exit
fi

case $(ask_member auth status -o json) in
  *false*) die "the member's earlier data has authentication disabled; add the users root and backup, and enable it" ;;
esac
if ! systemctl start tenure-backup.service; then
  journalctl --unit=tenure-backup.service --lines=8 --no-pager --output=cat >&2
  die "the member serves clients, but its backup has failed; correct that, and run this script again without --init"
fi
echo "The member serves clients, and a backup was saved${BACKUP_TO:+ and copied}."
