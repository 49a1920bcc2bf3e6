# Written by `tenure secure --bundle`, which replaces it at each run. Use it as the configuration of
# Prometheus, or add the rule file and the job to yours. The job's name must contain "tenure".
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - /usr/share/tenure/rules.yml

scrape_configs:
  - job_name: tenure
    static_configs:
      - targets: [TARGETS]
