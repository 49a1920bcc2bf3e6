# Tests the limits of alerts that a healthy cluster never reaches: promtool test rules FILE.
rule_files:
  - rules.yml
tests:
  # A named problem replaces its count. The member `b` is cut off, so its data is outdated.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x5'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="b"}', values: '0x5'}
      - {series: 'tenure_problem{job="tenure", instance="a", code="service-down", severity="error", name="web"}', values: '1x5'}
      - {series: 'tenure_problems{job="tenure", instance="a", code="service-down", severity="error"}', values: '1x5'}
      - {series: 'tenure_problems{job="tenure", instance="a", code="job-late", severity="warning"}', values: '2x5'}
      - {series: 'tenure_problems{job="tenure", instance="b", code="host-down", severity="warning"}', values: '1x5'}
    promql_expr_test:
      - expr: 'count by (code, name, severity) (ALERTS{alertname="TenureProblem", alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - {labels: '{code="service-down", name="web", severity="critical"}', value: 1}
          - {labels: '{code="job-late", severity="warning"}', value: 1}

  # A vacancy is a problem within a minute, so its alert must follow within two.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x5'}
      - {series: 'tenure_problem{job="tenure", instance="a", code="election-vacant", severity="error", name="db"}', values: '1x5'}
      - {series: 'tenure_problem{job="tenure", instance="a", code="election-unstable", severity="warning", name="web"}', values: '1x5'}
    promql_expr_test:
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing", name!=""})'
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="TenureElectionsWithoutLeader", name="db"}', value: 1}
          - {labels: '{alertname="TenureProblem", name="web"}', value: 1}

  # A broken link between followers alerts. Mixed versions and a refused request do not.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x30'}
      - {series: 'tenure_problems{job="tenure", instance="a", code="member-unreachable", severity="error"}', values: '1x30'}
      - {series: 'tenure_problems{job="tenure", instance="a", code="mixed-versions", severity="warning"}', values: '1x30'}
      - {series: 'grpc_server_handled_total{job="tenure", instance="a", grpc_code="FailedPrecondition"}', values: '0+600x30'}
      - {series: 'tenure_problem{job="tenure", instance="cut", code="low-disk-space", severity="error", name="cut"}', values: '1x30'}
    promql_expr_test:
      - expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", severity="critical"}', value: 1}
          - {labels: '{alertname="TenureDiskLowSpace", severity="critical"}', value: 1}

  # An election overlaps in minute 2, during an upgrade. From minute 6, `b` leads another cluster.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_is_leader{job="tenure", instance="a"}', values: '0 0 1x8'}
      - {series: 'etcd_server_is_leader{job="tenure", instance="b"}', values: '1 1 1 0 0 0 1x4'}
      - {series: 'tenure_build_info{job="tenure", instance="a", cluster_id="1", version="1"}', values: '1x10'}
      - {series: 'tenure_build_info{job="tenure", instance="b", cluster_id="1", version="2"}', values: '1x5 stale'}
      - {series: 'tenure_build_info{job="tenure", instance="b", cluster_id="2", version="2"}', values: '_x6 1x4'}
      - {series: 'tenure_foreign_cluster_calling{job="tenure", instance="b", caller="other"}', values: '0x5 1x4'}
      - {series: 'up{job="tenure", instance="a"}', values: '1x10'}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertstate="firing"}[5m])'
        eval_time: 5m
        exp_samples: []
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TenureMultipleLeaders"}', value: 1}
          - {labels: '{alertname="TenureMultipleClusterIDs"}', value: 1}
          - {labels: '{alertname="TenureForeignCluster"}', value: 1}

  # The target of `c` vanishes, and later that of `b`, which costs the quorum.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="b"}', values: '1x11 stale'}
      - {series: 'up{job="tenure", instance="c"}', values: '1x4 stale'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="b"}', values: '1x20'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="c"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x11 0x8'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", job="tenure"}', value: 1}
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", job="tenure"}', value: 1}
          - {labels: '{alertname="TenureInsufficientMembers", job="tenure"}', value: 1}
          - {labels: '{alertname="TenureNoLeader", job="tenure"}', value: 1}

  # Two of three targets are down, and no member reports its peers.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="b"}', values: '0x20'}
      - {series: 'up{job="tenure", instance="c"}', values: '0x20'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", job="tenure"}', value: 1}
          - {labels: '{alertname="TenureInsufficientMembers", job="tenure"}', value: 1}

  # A voter and the learner `d` are down, which leaves a quorum.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x10'}
      - {series: 'up{job="tenure", instance="b"}', values: '1x10'}
      - {series: 'up{job="tenure", instance="c"}', values: '0x10'}
      - {series: 'up{job="tenure", instance="d"}', values: '0x10'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x10'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", job="tenure"}', value: 1}

  # `c` is removed, which `b` has not applied yet.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="b"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="c"}', values: '1x4 stale'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="b"}', values: '1x20'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="c"}', values: '1x4 0x15'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="b", Local="b", Remote="a"}', values: '1x20'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="b", Local="b", Remote="c"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (last_over_time(ALERTS{alertstate="firing"}[1h]))'
        eval_time: 20m
        exp_samples: []

  # `b` is replaced by `c`, whose target appears two minutes later.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="b"}', values: '1x4 stale'}
      - {series: 'up{job="tenure", instance="c"}', values: '_x7 1x13'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="b"}', values: '1x4 0x15'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="c"}', values: '_x5 1x15'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (last_over_time(ALERTS{alertstate="firing"}[1h]))'
        eval_time: 20m
        exp_samples: []

  # A learner that was never started does not cost a single member its quorum.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="b"}', values: '1x20'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureMembersDown", job="tenure"}', value: 1}

  # etcd lists itself as a peer.
  - interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: '1x20'}
      - {series: 'etcd_network_known_peers{job="etcd", instance="a", Local="a", Remote="a"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (last_over_time(ALERTS{alertstate="firing"}[1h]))'
        eval_time: 20m
        exp_samples: []

  # One of two clusters vanishes.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x4 stale'}
      - {series: 'etcd_network_known_peers{job="tenure", instance="a", Local="a", Remote="b"}', values: '1x4 stale'}
      - {series: 'up{job="tenure", instance="b"}', values: '1x4 stale'}
      - {series: 'up{job="tenure-other", instance="a"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureClusterVanished", job="tenure"}', value: 1}

  # History outweighs the data on `tenure` and on `etcd`, which lacks Tenure's metrics.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tenure", instance="tenure"}', values: '1e9x20'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="tenure", instance="tenure"}', values: '1e9x20'}
      - {series: 'tenure_store_live_bytes{job="tenure", instance="tenure"}', values: '1e8x20'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tenure", instance="etcd"}', values: '1e9x20'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="tenure", instance="etcd"}', values: '1e8x20'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tenure", instance="compacted"}', values: '1e9x20'}
      - {series: 'tenure_store_live_bytes{job="tenure", instance="compacted"}', values: '9e8x20'}
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertname="TenureHistoryOutweighsData", alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="tenure"}', value: 1}
          - {labels: '{instance="etcd"}', value: 1}

  # Jobs with and without names recover after ten minutes. A member that lags raises no alert.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_is_leader{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'etcd_server_is_leader{job="tenure", instance="stale"}', values: '0x20'}
      - {series: 'etcd_server_is_leader{job="tenure-secured", instance="b"}', values: '1x20'}
      - {series: 'tenure_job_overdue{job="tenure", instance="stale", name="report"}', values: '1x20'}
      - {series: 'tenure_job_failed{job="tenure", instance="a", name="report"}', values: '1x9 0x10'}
      - {series: 'tenure_jobs_failed{job="tenure", instance="a"}', values: '1x9 0x10'}
      - {series: 'tenure_jobs_overdue{job="tenure-secured", instance="b"}', values: '2x9 0x10'}
    promql_expr_test:
      - expr: 'count by (alertname, job, name) (ALERTS{alertname=~"TenureJob.*", alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TenureJobFailed", job="tenure", name="report"}', value: 1}
          - {labels: '{alertname="TenureJobOverdue", job="tenure-secured"}', value: 1}
      - expr: 'count by (alertname, job, name) (ALERTS{alertname=~"TenureJob.*", alertstate="firing"})'
        eval_time: 12m
        exp_samples: []

  # History grows on both members. Only `b` compacts when it is full.
  - interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tenure", instance="a"}', values: '1000000000+10000000x20'}
      - {series: 'etcd_server_quota_backend_bytes{job="tenure", instance="a"}', values: '2e9x20'}
      - {series: 'tenure_store_live_bytes{job="tenure", instance="a"}', values: '1e6x20'}
      - {series: 'tenure_compact_when_full{job="tenure", instance="a"}', values: '0x20'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tenure", instance="b"}', values: '1000000000+10000000x20'}
      - {series: 'etcd_server_quota_backend_bytes{job="tenure", instance="b"}', values: '2e9x20'}
      - {series: 'tenure_store_live_bytes{job="tenure", instance="b"}', values: '1e6x20'}
      - {series: 'tenure_compact_when_full{job="tenure", instance="b"}', values: '1x20'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing", instance!=""})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureExcessiveDatabaseGrowth", instance="a"}', value: 1}
          - {labels: '{alertname="TenureHistoryOutweighsData", instance="a"}', value: 1}

  # The quorum is lost for ten minutes. Both alerts start together, and failed requests add none.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x20'}
      - {series: 'up{job="tenure", instance="b"}', values: '1 0x9 1x9'}
      - {series: 'etcd_server_has_leader{job="tenure", instance="a"}', values: '1 0x9 1x9'}
      - {series: 'grpc_server_handled_total{job="tenure", instance="a", grpc_code="Unavailable"}', values: '0+600x11 6600x8'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="TenureInsufficientMembers"}', value: 1}
          - {labels: '{alertname="TenureNoLeader"}', value: 1}
      - expr: 'count by (alertname) (last_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TenureInsufficientMembers"}', value: 1}
          - {labels: '{alertname="TenureNoLeader"}', value: 1}
          # Alertmanager inhibits this one.
          - {labels: '{alertname="TenureMembersDown"}', value: 1}
