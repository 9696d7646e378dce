# Cases for `promtool test rules`: overdue backups. Time begins at 0 here.
rule_files: [../../deploy/prometheus/potluck-alerts.yml]
evaluation_interval: 1h
tests:
  - name: one profile stops, and the other only leaves out a file
    interval: 1h
    input_series:
      - { series: 'potluck_run_success_time_seconds{instance="a",profile="photos"}', values: 0x50 }
      - { series: 'potluck_run_success_time_seconds{instance="a",profile="mail"}', values: 0+3600x50 }
      - { series: 'potluck_run_end_time_seconds{instance="a",profile="mail"}', values: 0+3600x50 }
      - { series: 'potluck_run_unreadable_paths{instance="a",profile="mail"}', values: 1x50 }
    alert_rule_test:
      - { alertname: PotluckBackupOverdue, eval_time: 2d, exp_alerts: [] }
      - alertname: PotluckBackupOverdue
        eval_time: 50h
        exp_alerts:
          - exp_labels: { severity: look, instance: a, profile: photos }
            exp_annotations:
              summary: "a: no run of photos has succeeded for two days"
              description: "See the output of its last `potluck run`: `journalctl --user -u 'potluck*'`."
              runbook_url: RUNBOOK.md#potluckbackupoverdue

  - name: an older client has never succeeded
    interval: 1h
    input_series:
      - { series: 'potluck_run_end_time_seconds{instance="a"}', values: 0x2 }
    alert_rule_test:
      - alertname: PotluckBackupOverdue
        eval_time: 1h
        exp_alerts:
          - exp_labels: { severity: look, instance: a }
            exp_annotations:
              summary: "a: no run of its profile has succeeded for two days"
              description: "See the output of its last `potluck run`: `journalctl --user -u 'potluck*'`."
              runbook_url: RUNBOOK.md#potluckbackupoverdue
