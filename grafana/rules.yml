# Rules for Tenure clusters, and for clusters of etcd as far as both have the same names. The alerts that etcd-mixin has too are named as
# there, with Tenure for etcd. Every expression compares once with a bound, so that .ci/steps/prometheus.py can ask what it compares.
# No alert may start after its cause has ended, so a rule that counts past events has no `for`. alertmanager.yml groups the alerts.
# `runbook_url` is relative to the repository; prefix it with the address at which you host the docs.
groups:
  - name: tenure-recorded
    rules:
      - record: job_method:grpc_server_handled:rate1m
        expr: 'sum by (job, grpc_service, grpc_method) (rate(grpc_server_handled_total{job=~".*(tenure|etcd).*"}[1m]))'
      - record: job_method:grpc_server_handling_seconds:p99
        expr: 'histogram_quantile(0.99, sum by (job, grpc_service, grpc_method, le) (rate(grpc_server_handling_seconds_bucket{job=~".*(tenure|etcd).*"}[1m])))'
      - record: instance:etcd_disk_wal_fsync_duration_seconds:p99
        expr: 'histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[1m])))'
      - record: job:tenure_lock_grants:rate1m
        expr: 'max by (job) (rate(tenure_lock_grants_total{job=~".*(tenure|etcd).*"}[1m]))'
      # The size of the cluster as its members know it, whatever targets there are. A member that
      # lags may still count a removed one. etcd lists itself as a peer, and Tenure does not.
      - record: job:etcd_network_known_peers:members
        expr: 'min by (job) (count by (job, instance) (etcd_network_known_peers{job=~".*(tenure|etcd).*"} == 1 or on (job, instance, Remote) label_replace(group by (job, instance, Local) (etcd_network_known_peers{job=~".*(tenure|etcd).*"}), "Remote", "$1", "Local", "(.*)")))'
  - name: tenure-alerts
    rules:
      - alert: TenureMembersDown
        expr: '(job:etcd_network_known_peers:members > count by (job) (up{job=~".*(tenure|etcd).*"}) or count by (job) (up{job=~".*(tenure|etcd).*"})) - sum by (job) (up{job=~".*(tenure|etcd).*"}) > 0'
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} members of {{ $labels.job }} are down.'
          runbook_url: 'docs/troubleshooting.md#a-member-is-down'
      # Members without a target may be learners, so they count only while there is no leader.
      - record: job:up:beyond_quorum
        expr: 'sum by (job) (up{job=~".*(tenure|etcd).*"}) - ((job:etcd_network_known_peers:members > count by (job) (up{job=~".*(tenure|etcd).*"}) unless on (job) etcd_server_has_leader == 1 or count by (job) (up{job=~".*(tenure|etcd).*"})) + 1) / 2'
      # Starts together with TenureNoLeader if a member confirms the outage, and otherwise after three minutes.
      # A leader proves a quorum: the targets that are down may be learners, or only hidden from Prometheus.
      - alert: TenureInsufficientMembers
        expr: 'sum by (job) (up{job=~".*(tenure|etcd).*"}) and job:up:beyond_quorum < 0 and on (job) (etcd_server_has_leader == 0 or max_over_time(job:up:beyond_quorum[2m]) < 0) unless on (job) (etcd_server_has_leader == 1 and on (job, instance) up == 1)'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'Only {{ $value }} members of {{ $labels.job }} are up. Without a quorum, writes and lock requests fail.'
          runbook_url: 'docs/troubleshooting.md#there-is-no-leader'
      # A job is remembered for a day. After that, the alert lasts only if no cluster is left.
      - alert: TenureClusterVanished
        expr: '(count by (job) (up{job=~".*(tenure|etcd).*"}) or 0 * group by (job) (last_over_time(up{job=~".*(tenure|etcd).*"}[1d])) or 0 * absent_over_time(up{job=~".*(tenure|etcd).*"}[1d])) == 0'
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: 'Service discovery finds no member of {{ or $labels.job "any cluster" }}.'
          runbook_url: 'docs/troubleshooting.md#a-member-is-down'
      # This and TenureLeaderUnreachable last a minute longer than their cause, so that the alerts that they inhibit end first.
      - alert: TenureNoLeader
        expr: 'etcd_server_has_leader{job=~".*(tenure|etcd).*"} == 0 or min_over_time(etcd_server_has_leader{job=~".*(tenure|etcd).*"}[1m]) == 0 and on (job, instance) ALERTS{alertname="TenureNoLeader", alertstate="firing"}'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} has no leader.
            {{- range printf "max_over_time(up{job=%q}[1m]) == 0" $labels.job | query }} {{ .Labels.instance }} is down.{{ else }}
            {{- if printf "tenure_problems{job=%q, code='member-unreachable'} > 0" $labels.job | query }} Members cannot reach each other:
            check that all run, and that the peer port is open between them.{{ end }}{{ end }}
          runbook_url: 'docs/troubleshooting.md#there-is-no-leader'
      # Scrapes around an election can show two leaders once.
      - alert: TenureMultipleLeaders
        expr: 'sum by (job) (etcd_server_is_leader{job=~".*(tenure|etcd).*"}) > 1'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} has {{ $value }} leaders, which can grant the same locks.'
          runbook_url: 'docs/troubleshooting.md#there-are-two-clusters-or-two-leaders'
      - alert: TenureMultipleClusterIDs
        expr: 'count by (job) (count by (job, cluster_id) (tenure_build_info{job=~".*(tenure|etcd).*"})) > 1'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'The members of {{ $labels.job }} belong to {{ $value }} different clusters.'
          runbook_url: 'docs/troubleshooting.md#there-are-two-clusters-or-two-leaders'
      # Needs no target in the other cluster.
      - alert: TenureForeignCluster
        expr: 'max by (job, instance) (max_over_time(tenure_foreign_cluster_calling{job=~".*(tenure|etcd).*"}[2m])) > 0'
        labels:
          severity: critical
        annotations:
          summary: 'Members of another cluster call {{ $labels.instance }}. If both clusters serve, they can grant the same locks.'
          runbook_url: 'docs/troubleshooting.md#there-are-two-clusters-or-two-leaders'
      - alert: TenureLeaderUnreachable
        expr: 'tenure_leader_unreachable{job=~".*(tenure|etcd).*"} > 0 or max_over_time(tenure_leader_unreachable{job=~".*(tenure|etcd).*"}[1m]) > 0 and on (job, instance) ALERTS{alertname="TenureLeaderUnreachable", alertstate="firing"}'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot connect to the leader: check firewalls, DNS and peer URLs.'
          runbook_url: 'docs/troubleshooting.md#there-is-no-leader'
      # Orderly transfers, as in a rolling restart, do not count. etcd cannot tell them apart.
      - alert: TenureHighNumberOfLeaderChanges
        expr: '(sum by (job) (increase(tenure_leader_failovers_total{job=~".*(tenure|etcd).*"}[15m]) + increase(tenure_leader_handovers_total[15m])) or max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*(tenure|etcd).*"}[15m]))) >= 4'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} leader changes in 15 minutes: check the disks and the network of the members.'
          runbook_url: 'docs/troubleshooting.md#the-leader-changes-often'
      # For etcd, the size in use stands in for that of the current records.
      - alert: TenureHistoryOutweighsData
        expr: '((tenure_store_live_bytes{job=~".*(tenure|etcd).*"} or etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(tenure|etcd).*"}) / etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"} < 0.5) and (etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"} > 104857600) and ((tenure_compact_when_full{job=~".*(tenure|etcd).*"} or 0 * etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"}) < 1)'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'More than half of the data of {{ $labels.instance }} is history: see --auto-compaction-retention.'
          runbook_url: 'docs/troubleshooting.md#the-quota-is-running-out'
      # A restart resets the metric, so the rule looks back instead of reading its current value.
      - alert: TenureBackupOverdue
        expr: 'time() - max by (job) (max_over_time(tenure_last_backup_timestamp_seconds{job=~".*(tenure|etcd).*"}[1d])) > 24 * 60 * 60'
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: 'No backup of {{ $labels.job }} was stored for more than a day: check tenure-backup.timer or the CronJob.'
          runbook_url: 'docs/troubleshooting.md#backups-are-overdue'
      - alert: TenureWatchersBehind
        expr: 'tenure_watch_lag_revisions{job=~".*(tenure|etcd).*"} > 10000'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'A watcher of {{ $labels.instance }} is {{ $value }} revisions behind.'
          runbook_url: 'docs/troubleshooting.md#watches-lag-or-fail'
      - alert: TenureLockQueueLong
        expr: 'max by (job) (tenure_lock_queue_length_max{job=~".*(tenure|etcd).*"}) > 1000'
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} clients are waiting for one lock: see `tenure ls locks`.'
          runbook_url: 'docs/troubleshooting.md#a-lock-is-not-granted'
      # Only the leader's records are certainly current. If it names no job, its count raises the alert.
      - alert: TenureJobOverdue
        expr: 'max by (job, name) (tenure_job_overdue{job=~".*(tenure|etcd).*"} and on (job, instance) etcd_server_is_leader == 1) > 0 or on (job) max by (job) (tenure_jobs_overdue{job=~".*(tenure|etcd).*"} and on (job, instance) etcd_server_is_leader == 1) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ with $labels.name }}The job {{ . }}{{ else }}A scheduled job{{ end }} has not started in time: see `tenure ls jobs`.'
          runbook_url: 'docs/guides/scheduled-jobs.md#overdue-and-failed-jobs'
      - alert: TenureJobFailed
        expr: 'max by (job, name) (tenure_job_failed{job=~".*(tenure|etcd).*"} and on (job, instance) etcd_server_is_leader == 1) > 0 or on (job) max by (job) (tenure_jobs_failed{job=~".*(tenure|etcd).*"} and on (job, instance) etcd_server_is_leader == 1) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ with $labels.name }}The job {{ . }}{{ else }}A scheduled job{{ end }} has failed or was interrupted: see `tenure ls jobs`.'
          runbook_url: 'docs/guides/scheduled-jobs.md#overdue-and-failed-jobs'
      - alert: TenureProblemsIncomplete
        expr: 'min by (job) (tenure_problems_incomplete{job=~".*(tenure|etcd).*"} unless etcd_server_has_leader == 0) > 0'
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'No member of {{ $labels.job }} can check for all problems: see `tenure doctor` for the reason.'
          runbook_url: 'docs/troubleshooting.md#check-a-cluster'
      # A host that has gone down meanwhile explains the losses, and has its own alert.
      - alert: TenureManyInstancesLost
        expr: 'max by (job) (increase(tenure_registry_lost_total{job=~".*(tenure|etcd).*"}[5m])) > 20 unless on (job) changes(tenure_problems{code="host-down"}[6m]) > resets(tenure_problems{code="host-down"}[6m])'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} registered instances were lost in five minutes.'
          runbook_url: 'docs/troubleshooting.md#instances-are-lost'
      # At a small limit of open files, a member refuses clients long before the next rule fires.
      - alert: TenureConnectionsRefused
        expr: 'increase(tenure_client_connections_refused_total{job=~".*(tenure|etcd).*"}[5m]) > 0'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses new clients, because it is short of file descriptors.'
          runbook_url: 'docs/troubleshooting.md#file-descriptors-are-running-out'
      - alert: TenureFileDescriptorsRunOut
        expr: 'process_open_fds{job=~".*(tenure|etcd).*"} / process_max_fds{job=~".*(tenure|etcd).*"} > 0.8'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value }} of its file descriptor limit.'
          runbook_url: 'docs/troubleshooting.md#file-descriptors-are-running-out'
  # Generated by server/tests/tidy/alerts.rs. Without names, a problem's count raises its alert.
  - name: tenure-problems
    rules:
      - alert: TenureProblem
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code!~"certificate-expiry|election-api-conflict|election-degraded|election-stopped|election-unstable|election-vacant|even-voters|foreign-cluster|job-failed|job-overdue|legacy-login|lock-api-conflict|low-disk-space|low-space|member-lagging|member-unreachable|member-unstable|member-unstarted|mixed-versions|old-backup|service-protected|service-stopped|service-unstable|slow-disk|stale-initial-cluster|stale-peer-urls|unreclaimed-space"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code!~"certificate-expiry|election-api-conflict|election-degraded|election-stopped|election-unstable|election-vacant|even-voters|foreign-cluster|job-failed|job-overdue|legacy-login|lock-api-conflict|low-disk-space|low-space|member-lagging|member-unreachable|member-unstable|member-unstarted|mixed-versions|old-backup|service-protected|service-stopped|service-unstable|slow-disk|stale-initial-cluster|stale-peer-urls|unreclaimed-space"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#check-a-cluster'
      - alert: TenureProblem
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"election-unstable|legacy-login|member-unstable|service-unstable"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"election-unstable|legacy-login|member-unstable|service-unstable"}) > 0'
        for: 0m
        labels:
          severity: '{{ $labels.severity }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#check-a-cluster'
      - alert: TenureMembersDown
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"member-unreachable"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"member-unreachable"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 3m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#a-member-is-down'
      - alert: TenureApplyBehind
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"member-lagging"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"member-lagging"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 5m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - alert: TenureElectionsWithoutLeader
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"election-vacant"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"election-vacant"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 1m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#an-election-has-no-leader'
      - alert: TenureWorkStopped
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"election-stopped|service-stopped"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"election-stopped|service-stopped"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 0m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#an-election-or-service-has-stopped'
      - alert: TenureApiConflict
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"election-api-conflict|lock-api-conflict"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"election-api-conflict|lock-api-conflict"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 0m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#check-a-cluster'
      - alert: TenureElectionsDegraded
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"election-degraded"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"election-degraded"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 10m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#an-election-cannot-fail-over'
      - alert: TenureServicesProtected
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"service-protected"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"service-protected"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 1m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#instances-are-lost'
      - alert: TenureChangeUnfinished
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"even-voters|member-unstarted|mixed-versions|stale-initial-cluster|stale-peer-urls"} and on (job, instance) etcd_server_has_leader == 1) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"even-voters|member-unstarted|mixed-versions|stale-initial-cluster|stale-peer-urls"} and on (job, instance) etcd_server_has_leader == 1) > 0'
        for: 24h
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#check-a-cluster'
      - alert: TenureProblem
        expr: 'max by (job, code, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"slow-disk"}) > 0 or on (job, code) max by (job, code) (tenure_problems{job=~".*(tenure|etcd).*", code=~"slow-disk"}) > 0'
        for: 10m
        labels:
          severity: 'warning'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - alert: TenureDiskStalled
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"slow-disk", severity="error"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"slow-disk", severity="error"}) > 0'
        for: 1m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - alert: TenureDatabaseQuotaLowSpace
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"low-space"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"low-space"}) > 0'
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#the-quota-is-running-out'
      - alert: TenureDiskLowSpace
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"low-disk-space"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"low-disk-space"}) > 0'
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#the-disk-is-filling-up'
      - alert: TenureDiskNotReclaimed
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"unreclaimed-space"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"unreclaimed-space"}) > 0'
        for: 5m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#the-disk-is-filling-up'
      - alert: TenureCertificateExpiresSoon
        expr: 'max by (job, code, severity, name) (tenure_problem{job=~".*(tenure|etcd).*", code=~"certificate-expiry"}) > 0 or on (job, code) max by (job, code, severity) (tenure_problems{job=~".*(tenure|etcd).*", code=~"certificate-expiry"}) > 0'
        for: 2m
        labels:
          severity: '{{ if eq $labels.severity "error" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ or $labels.name $labels.job }} has the problem {{ $labels.code }}: see `tenure doctor` for the remedy.'
          runbook_url: 'docs/troubleshooting.md#a-certificate-is-expiring'
  # Generated by server/tests/tidy/alerts/trends.rs. Each alert starts once its average has been too high for
  # some minutes, but only while the last two scrapes show the fault too. It ends with the average.
  - name: tenure-trends
    rules:
      - record: instance:etcd_disk_wal_fsync_duration_seconds:p99_5m
        expr: 'histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]))'
      - alert: TenureHighFsyncDurations
        expr: 'instance:etcd_disk_wal_fsync_duration_seconds:p99_5m > 0.5 and ignoring (alertname, alertstate, severity) (min_over_time(instance:etcd_disk_wal_fsync_duration_seconds:p99_5m[10m]) > 0.5 and sum_over_time(instance:etcd_disk_wal_fsync_duration_seconds:p99_5m[10m]) > 0 and instance:etcd_disk_wal_fsync_duration_seconds:p99_5m offset 10m and histogram_quantile(0.99, (irate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]) and etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"})) > 0.5 or ALERTS{alertname="TenureHighFsyncDurations", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: 'The 99th percentile of fsyncs is {{ $value }} s on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - alert: TenureHighFsyncDurations
        expr: 'instance:etcd_disk_wal_fsync_duration_seconds:p99_5m > 0.5 and ignoring (alertname, alertstate, severity) (min_over_time(instance:etcd_disk_wal_fsync_duration_seconds:p99_5m[10m]) > 1 and sum_over_time(instance:etcd_disk_wal_fsync_duration_seconds:p99_5m[10m]) > 0 and instance:etcd_disk_wal_fsync_duration_seconds:p99_5m offset 10m and histogram_quantile(0.99, (irate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]) and etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(tenure|etcd).*"})) > 1 or ALERTS{alertname="TenureHighFsyncDurations", severity="critical"})'
        labels:
          severity: critical
        annotations:
          summary: 'The 99th percentile of fsyncs is {{ $value }} s on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - record: instance:etcd_disk_backend_commit_duration_seconds:p99_5m
        expr: 'histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]))'
      - alert: TenureHighCommitDurations
        expr: 'instance:etcd_disk_backend_commit_duration_seconds:p99_5m > 0.25 and ignoring (alertname, alertstate, severity) (min_over_time(instance:etcd_disk_backend_commit_duration_seconds:p99_5m[10m]) > 0.25 and sum_over_time(instance:etcd_disk_backend_commit_duration_seconds:p99_5m[10m]) > 0 and instance:etcd_disk_backend_commit_duration_seconds:p99_5m offset 10m and histogram_quantile(0.99, (irate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]) and etcd_disk_backend_commit_duration_seconds_bucket{job=~".*(tenure|etcd).*"})) > 0.25 or ALERTS{alertname="TenureHighCommitDurations", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: 'The 99th percentile of commits to the store is {{ $value }} s on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - record: instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m
        expr: 'histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]))'
      - alert: TenureMemberCommunicationSlow
        expr: 'instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m > 0.15 and ignoring (alertname, alertstate, severity) (min_over_time(instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m[10m]) > 0.15 and sum_over_time(instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m[10m]) > 0 and instance_peer:etcd_network_peer_round_trip_time_seconds:p99_5m offset 10m and histogram_quantile(0.99, (irate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]) and etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(tenure|etcd).*"})) > 0.15 or ALERTS{alertname="TenureMemberCommunicationSlow", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: 'The round trip from {{ $labels.instance }} to member {{ $labels.To }} takes {{ $value }} s.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - record: instance_method:grpc_server_handling_seconds:p99_5m
        expr: 'histogram_quantile(0.99, sum without (grpc_type) (rate(grpc_server_handling_seconds_bucket{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_method!="Defragment", grpc_type="unary"}[5m])))'
      - alert: TenureGRPCRequestsSlow
        expr: 'instance_method:grpc_server_handling_seconds:p99_5m > 0.15 and ignoring (alertname, alertstate, severity) (min_over_time(instance_method:grpc_server_handling_seconds:p99_5m[10m]) > 0.15 and sum_over_time(instance_method:grpc_server_handling_seconds:p99_5m[10m]) > 0 and instance_method:grpc_server_handling_seconds:p99_5m offset 10m and histogram_quantile(0.99, sum without (grpc_type) ((irate(grpc_server_handling_seconds_bucket{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_method!="Defragment", grpc_type="unary"}[5m]) and grpc_server_handling_seconds_bucket{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_method!="Defragment", grpc_type="unary"}))) > 0.15 unless on (job, instance) (min_over_time(etcd_server_has_leader[5m]) == 0 or max_over_time(tenure_leader_unreachable[5m]) > 0 or max_over_time(tenure_disk_write_wait_seconds[5m]) >= 30) or ALERTS{alertname="TenureGRPCRequestsSlow", severity="critical"})'
        labels:
          severity: critical
        annotations:
          summary: 'The 99th percentile of {{ $labels.grpc_method }} is {{ $value }} s on {{ $labels.instance }}. Blocking calls, such as lock requests, are excluded.'
          runbook_url: 'docs/troubleshooting.md#requests-are-slow'
      - record: instance_method:grpc_server_failed:percent5m
        expr: '100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_code=~"Unknown|Internal|Unavailable|DataLoss"}[5m]) or rate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded"}[5m])) / clamp_min(sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~".*(tenure|etcd).*"}[5m])), 1)'
      - alert: TenureHighNumberOfFailedGRPCRequests
        expr: 'instance_method:grpc_server_failed:percent5m > 1 and ignoring (alertname, alertstate, severity) (min_over_time(instance_method:grpc_server_failed:percent5m[10m]) > 1 and sum_over_time(instance_method:grpc_server_failed:percent5m[10m]) > 0 and instance_method:grpc_server_failed:percent5m offset 10m and 100 * sum without (grpc_type, grpc_code) ((irate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_code=~"Unknown|Internal|Unavailable|DataLoss"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_code=~"Unknown|Internal|Unavailable|DataLoss"}) or (irate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded"})) / clamp_min(sum without (grpc_type, grpc_code) ((irate(grpc_server_handled_total{job=~".*(tenure|etcd).*"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*"})), 1) > 1 unless on (job, instance) (min_over_time(etcd_server_has_leader[5m]) == 0 or max_over_time(tenure_leader_unreachable[5m]) > 0 or max_over_time(tenure_disk_write_wait_seconds[5m]) >= 30) or ALERTS{alertname="TenureHighNumberOfFailedGRPCRequests", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} % of {{ $labels.grpc_method }} failed on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-fail'
      - alert: TenureHighNumberOfFailedGRPCRequests
        expr: 'instance_method:grpc_server_failed:percent5m > 1 and ignoring (alertname, alertstate, severity) (min_over_time(instance_method:grpc_server_failed:percent5m[5m]) > 5 and sum_over_time(instance_method:grpc_server_failed:percent5m[5m]) > 0 and instance_method:grpc_server_failed:percent5m offset 5m and 100 * sum without (grpc_type, grpc_code) ((irate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_code=~"Unknown|Internal|Unavailable|DataLoss"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_code=~"Unknown|Internal|Unavailable|DataLoss"}) or (irate(grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*", grpc_service=~"etcdserverpb.*", grpc_code=~"ResourceExhausted|DeadlineExceeded"})) / clamp_min(sum without (grpc_type, grpc_code) ((irate(grpc_server_handled_total{job=~".*(tenure|etcd).*"}[5m]) and grpc_server_handled_total{job=~".*(tenure|etcd).*"})), 1) > 5 unless on (job, instance) (min_over_time(etcd_server_has_leader[5m]) == 0 or max_over_time(tenure_leader_unreachable[5m]) > 0 or max_over_time(tenure_disk_write_wait_seconds[5m]) >= 30) or ALERTS{alertname="TenureHighNumberOfFailedGRPCRequests", severity="critical"})'
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} % of {{ $labels.grpc_method }} failed on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-fail'
      - record: instance:etcd_server_proposals_failed:increase15m
        expr: '900 * rate(etcd_server_proposals_failed_total{job=~".*(tenure|etcd).*"}[15m])'
      - alert: TenureHighNumberOfFailedProposals
        expr: 'instance:etcd_server_proposals_failed:increase15m > 5 and ignoring (alertname, alertstate, severity) (min_over_time(instance:etcd_server_proposals_failed:increase15m[15m]) > 5 and sum_over_time(instance:etcd_server_proposals_failed:increase15m[15m]) > 0 and instance:etcd_server_proposals_failed:increase15m offset 15m and 900 * (irate(etcd_server_proposals_failed_total{job=~".*(tenure|etcd).*"}[5m]) and etcd_server_proposals_failed_total{job=~".*(tenure|etcd).*"}) > 5 unless on (job, instance) (min_over_time(etcd_server_has_leader[5m]) == 0 or max_over_time(tenure_leader_unreachable[5m]) > 0 or max_over_time(tenure_disk_write_wait_seconds[5m]) >= 30) or ALERTS{alertname="TenureHighNumberOfFailedProposals", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} proposals failed within 15 minutes on {{ $labels.instance }}.'
          runbook_url: 'docs/troubleshooting.md#requests-fail'
      - record: job:tenure_lease_expiry_lateness_seconds:p99
        expr: 'histogram_quantile(0.99, sum by (job, le) (rate(tenure_lease_expiry_lateness_seconds_bucket{job=~".*(tenure|etcd).*"}[5m])))'
      - alert: TenureLeasesEndLate
        expr: 'job:tenure_lease_expiry_lateness_seconds:p99 > 5 and ignoring (alertname, alertstate, severity) (min_over_time(job:tenure_lease_expiry_lateness_seconds:p99[5m]) > 5 and sum_over_time(job:tenure_lease_expiry_lateness_seconds:p99[5m]) > 0 and job:tenure_lease_expiry_lateness_seconds:p99 offset 5m and histogram_quantile(0.99, sum by (job, le) ((irate(tenure_lease_expiry_lateness_seconds_bucket{job=~".*(tenure|etcd).*"}[5m]) and tenure_lease_expiry_lateness_seconds_bucket{job=~".*(tenure|etcd).*"}))) > 5 or ALERTS{alertname="TenureLeasesEndLate", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: 'Expired leases are removed {{ $value }} s late, which delays the removal of their locks and instances.'
          runbook_url: 'docs/troubleshooting.md#leases-expire-late'
      - record: instance:tenure_quota_share:predicted4h
        expr: '(predict_linear(tenure_store_live_bytes{job=~".*(tenure|etcd).*"}[4h], 14400) and tenure_compact_when_full == 1 or predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"}[4h], 14400)) / (etcd_server_quota_backend_bytes > 0)'
      - alert: TenureExcessiveDatabaseGrowth
        expr: 'instance:tenure_quota_share:predicted4h > 1 and ignoring (alertname, alertstate, severity) (min_over_time(instance:tenure_quota_share:predicted4h[10m]) > 1 and sum_over_time(instance:tenure_quota_share:predicted4h[10m]) > 0 and instance:tenure_quota_share:predicted4h offset 10m and ((tenure_store_live_bytes{job=~".*(tenure|etcd).*"} + 14400 * irate(tenure_store_live_bytes{job=~".*(tenure|etcd).*"}[5m]) * sgn(idelta(tenure_store_live_bytes{job=~".*(tenure|etcd).*"}[5m]))) and tenure_compact_when_full == 1 or (etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"} + 14400 * irate(etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"}[5m]) * sgn(idelta(etcd_mvcc_db_total_size_in_bytes{job=~".*(tenure|etcd).*"}[5m])))) / (etcd_server_quota_backend_bytes > 0) > 1 or ALERTS{alertname="TenureExcessiveDatabaseGrowth", severity="warning"})'
        labels:
          severity: warning
        annotations:
          summary: 'At the current growth rate, {{ $labels.instance }} will run out of space within four hours.'
          runbook_url: 'docs/troubleshooting.md#the-quota-is-running-out'
