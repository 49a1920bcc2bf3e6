# Written by `tenure secure --bundle`, which keeps your changes. Use it as the configuration of
# Prometheus, or add the rule file and the job to yours. The job's name must contain "tenure".
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - /usr/share/tenure/rules.yml

# Configure it with /usr/share/tenure/alertmanager.yml.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]

scrape_configs:
  - job_name: tenure
    static_configs:
      # A change of --hosts replaces this list.
      - targets: [TARGETS]
