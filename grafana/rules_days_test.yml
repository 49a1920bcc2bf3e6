# Like rules_test.yml, for tests that would take too long with an evaluation every minute.
rule_files:
  - rules.yml
evaluation_interval: 20m
tests:
  # The only cluster vanishes for more than a day.
  - interval: 1m
    input_series:
      - {series: 'up{job="tenure", instance="a"}', values: '1x4 stale'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="TenureClusterVanished", job="tenure"}', value: 1}
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="TenureClusterVanished"}', value: 1}
