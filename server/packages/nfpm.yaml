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
  - src: ${ROOT}/etc/tenure/tenured.yml
    dst: /etc/tenure/tenured.yml
    type: config|noreplace
    expand: true
scripts:
  postinstall: server/packages/installed.sh
  preremove: server/packages/removing.sh
  postremove: server/packages/removed.sh
