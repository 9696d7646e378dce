# Scrapes Potluck nodes. Enter the HTTP addresses of your nodes and your Alertmanager below. Without an Alertmanager,
# alerts appear only on Prometheus's own page.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - potluck-alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets:
            - 127.0.0.1:9093

scrape_configs:
  - job_name: potluck
    static_configs:
      - targets:
          - 127.0.0.1:4702
