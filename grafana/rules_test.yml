# Tests the limits of alerts that a healthy cluster never reaches: promtool test rules FILE.
rule_files:
  - rules.yml
tests:
  # Only `small` and `full` are low on space: `roomy` has 50 GB left, and `empty` is a small disk.
  - interval: 1m
    input_series:
      - {series: 'tenure_disk_available_bytes{job="tenure", instance="roomy", disk="store"}', values: '5e10x15'}
      - {series: 'tenure_disk_capacity_bytes{job="tenure", instance="roomy", disk="store"}', values: '5e11x15'}
      - {series: 'tenure_disk_available_bytes{job="tenure", instance="empty", disk="store"}', values: '9e8x15'}
      - {series: 'tenure_disk_capacity_bytes{job="tenure", instance="empty", disk="store"}', values: '1e9x15'}
      - {series: 'tenure_disk_available_bytes{job="tenure", instance="small", disk="store"}', values: '15e7x15'}
      - {series: 'tenure_disk_capacity_bytes{job="tenure", instance="small", disk="store"}', values: '1e9x15'}
      - {series: 'tenure_disk_available_bytes{job="tenure", instance="full", disk="wal"}', values: '2e9x15'}
      - {series: 'tenure_disk_capacity_bytes{job="tenure", instance="full", disk="wal"}', values: '5e11x15'}
    promql_expr_test:
      - expr: 'count by (instance, severity) (ALERTS{alertname="TenureDiskLowSpace", alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="small", severity="warning"}', value: 1}
          - {labels: '{instance="full", severity="warning"}', value: 1}
          - {labels: '{instance="full", severity="critical"}', value: 1}
