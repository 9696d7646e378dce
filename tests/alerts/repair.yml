# Cases for `promtool test rules`: the alert for repairs that need an operator.
rule_files: [../../deploy/prometheus/potluck-alerts.yml]
evaluation_interval: 5m
tests:
  - name: no node has room for days
    interval: 5m
    input_series:
      - { series: 'potluck_short_stripes{instance="a",reason="full"}', values: "0x11 2x400" }
      - { series: 'potluck_short_stripes{instance="b",reason="full"}', values: "1x411" }
    alert_rule_test:
      - { eval_time: 5h, alertname: PotluckRepairNeedsYou }
      - eval_time: 7h
        alertname: PotluckRepairNeedsYou
        exp_alerts:
          - exp_labels: { severity: look, reason: full }
            exp_annotations:
              summary: "3 stripes have lacked shards for hours, and repair cannot change that (full)"
              description: "full: no node has room for what they lack: offer more space, or add nodes. quota: nodes refuse it, as a vault has used up its quota: raise that, or update these nodes. malformed: a faulty program stored them: store the files anew that `potluck check` names."

  - name: what heals itself, and what does within hours
    interval: 5m
    input_series:
      - { series: 'potluck_short_stripes{instance="a",reason="away"}', values: "90x800" }
      - { series: 'potluck_short_stripes{instance="a",reason="repairing"}', values: "7x800" }
      - { series: 'potluck_short_stripes{instance="a",reason="too_few_nodes"}', values: "7x800" }
      - { series: 'potluck_short_stripes{instance="a",reason="quota"}', values: "5x50 0x50 5x50 0x650" }
    alert_rule_test:
      - { eval_time: 4h, alertname: PotluckRepairNeedsYou }
      - { eval_time: 12h, alertname: PotluckRepairNeedsYou }
      - { eval_time: 60h, alertname: PotluckRepairNeedsYou }
