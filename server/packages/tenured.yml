# Settings of tenured, which `tenured --help` explains. As they stand here, the server is a cluster of
# its own that only programs on this machine reach.
#
# For several machines, `tenure secure --hosts HOST,HOST,HOST` writes a file like this one for each,
# with certificates.
name: default
data-dir: /var/lib/tenure/data

# `tenure undo` and watches reach back this far. 24h fits into the default quota of 2 GiB if clients
# write less than about 10 kB/s.
auto-compaction-mode: periodic
auto-compaction-retention: 1h
