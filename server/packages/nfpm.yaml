# The Debian and RPM packages, for nfpm. `server/packages/release` puts the files into $ROOT.
name: tenure
arch: ${ARCH}
platform: linux
version: ${VERSION}
section: net
priority: optional
maintainer: Tenure <tenure@example.org>
homepage: https://example.org/tenure
license: Apache-2.0
description: |-
  Coordination service: leases, locks, elections and a registry
  A server for every etcd v3 client, with fenced locks, elections and a
  service registry of its own, and the command tenure.
suggests:
  - rclone
contents:
  - src: ${ROOT}/usr/
    dst: /usr
    type: tree
    expand: true
  # RPM keeps an edited file without a question, but would remove one that the package no longer has.
  # For Debian, installed.sh creates it, because dpkg would ask about the file of a bundle.
  - src: ${ROOT}/usr/share/tenure/tenured.yml
    dst: /etc/tenure/tenured.yml
    type: config|noreplace
    packager: rpm
    expand: true
scripts:
  postinstall: server/packages/installed.sh
  preremove: server/packages/removing.sh
  postremove: server/packages/removed.sh
