# The configuration of one node. `up` replaces the names in braces and writes the result to
# n1/patroni.yml and so on.
scope: demo
name: ${name}

# Patroni uses Tenure like an etcd. All members are listed, and any of them can serve. The common name
# in the certificate, patroni, is the user. etcd would need `username` and `password` too, because its
# HTTP interface does not know a client's certificate.
etcd3:
  hosts: ${members}
  protocol: https
  cacert: ${certificates}/ca.crt
  cert: ${certificates}/patroni.crt
  key: ${certificates}/patroni.key

restapi:
  listen: 127.0.0.1:${rest_port}
  connect_address: 127.0.0.1:${rest_port}

bootstrap:
  # Written to the store when the cluster is created. Use `patronictl edit-config` to change it
  # later.
  dcs:
    # The other nodes treat the primary as lost if it has not renewed its lease for `ttl` seconds.
    # Patroni's defaults are 30, 10 and 10. These values are close to the permitted minimum (20, 1,
    # 3), and must satisfy loop_wait + 2 * retry_timeout <= ttl.
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    maximum_lag_on_failover: 1048576
    # A commit is acknowledged only when a second node has it, so that a failover loses nothing.
    synchronous_mode: true
    # With `true` the primary continues without the store as long as all other nodes agree that it
    # is the primary.
    failsafe_mode: false
    postgresql:
      use_pg_rewind: true
      parameters:
        max_connections: 50
        shared_buffers: 32MB
        wal_keep_size: 128MB
  initdb:
    - encoding: UTF8
    - locale: C
    - data-checksums

postgresql:
  listen: ${postgres_host}:${postgres_port}
  connect_address: ${postgres_host}:${postgres_port}
  bin_dir: ${bin_dir}
  data_dir: ${data_dir}
  pgpass: ${directory}/pgpass
  # These passwords are for a trial on loopback only. Choose others for any other use.
  authentication:
    superuser: {username: postgres, password: postgres}
    replication: {username: replicator, password: replicator}
    rewind: {username: rewinder, password: rewinder}
  parameters:
    unix_socket_directories: ""
  pg_hba:
    - host all all 127.0.0.0/8 scram-sha-256
    - host replication replicator 127.0.0.0/8 scram-sha-256
