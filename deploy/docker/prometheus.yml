# Scrapes the nodes of compose.yaml by their service names.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - potluck-alerts.yml

scrape_configs:
  - job_name: potluck
    static_configs:
      - targets: ["node1:4702", "node2:4702", "node3:4702", "node4:4702", "node5:4702"]
