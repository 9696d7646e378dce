# Cases for the panels about backups, in the form of current.yml. Time begins at 0 here.
rule_files: [rules.yml]
evaluation_interval: 1d
tests:
  - name: ann has only live files, and bob's backups stop
    interval: 1d
    input_series:
      - { series: 'potluck_cluster_majority{cluster="home",instance="a"}', values: 1x4 }
      - { series: 'potluck_cluster_age_seconds{cluster="home",instance="a"}', values: 2x4 }
      - { series: 'potluck_cluster_room_bytes{cluster="home",instance="a"}', values: 9x4 }
      - series: 'potluck_cluster_vault_backup_time_seconds{cluster="home",instance="a",vault="1",member="ann"}'
        values: 0x4
      - series: 'potluck_cluster_vault_backup_time_seconds{cluster="home",instance="a",vault="2",member="bob"}'
        values: 1x4
      - { series: 'potluck_cluster_vault_used_bytes{cluster="home",instance="a",vault="1"}', values: 5000000x4 }
    promql_expr_test:
      - panel: Whose backups are late?
        eval_time: 1d
        exp_samples: [{ labels: '{name="Nobody’s"}', value: 0 }]
      - panel: Whose backups are late?
        eval_time: 4d
        exp_samples: [{ labels: '{member="bob",name="bob"}', value: 1 }]

  - name: cat's vault is empty until she stores live files
    interval: 1d
    input_series:
      - { series: 'potluck_cluster_majority{cluster="home",instance="a"}', values: 1x2 }
      - { series: 'potluck_cluster_age_seconds{cluster="home",instance="a"}', values: 2x2 }
      - { series: 'potluck_cluster_room_bytes{cluster="home",instance="a"}', values: 9x2 }
      - series: 'potluck_cluster_vault_backup_time_seconds{cluster="home",instance="a",vault="3",member="cat"}'
        values: 0x2
      # A new vault has committed its empty state, which takes up to 512 bytes for each shard.
      - series: 'potluck_cluster_vault_used_bytes{cluster="home",instance="a",vault="3"}'
        values: 3072 3072 5000000
    promql_expr_test:
      - panel: Whose backups are late?
        eval_time: 1d
        exp_samples: [{ labels: '{member="cat",name="cat (no backup, nearly empty)"}', value: 1 }]
      - panel: Whose backups are late?
        eval_time: 2d
        exp_samples: [{ labels: '{name="Nobody’s"}', value: 0 }]
