rule_files: [../recovery.yml]
evaluation_interval: 1m
tests:
  - name: the standby stops after 5 minutes, and the archive after 20
    interval: 1m
    input_series:
      - {series: 'rxvision_recovery_postgres_timestamp_seconds{role="primary"}', values: 0+60x20 1200x10}
      - {series: 'rxvision_recovery_postgres_timestamp_seconds{role="standby"}', values: 0+60x5 300x25}
    alert_rule_test:
      - {eval_time: 10m, alertname: RxvisionPostgresStandbyBehind}
      - eval_time: 13m
        alertname: RxvisionPostgresStandbyBehind
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: PostgreSQL's standby is not replaying the archived log.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionPostgresStandbyBehind.md
      - {eval_time: 22m, alertname: RxvisionPostgresArchiveStalled}
      - eval_time: 23m
        alertname: RxvisionPostgresArchiveStalled
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: PostgreSQL's log is not reaching the backup.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionPostgresArchiveStalled.md

  - name: the first base backup never ends
    interval: 1m
    input_series:
      - {series: 'rxvision_recovery_postgres_timestamp_seconds{role="primary"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 29m, alertname: RxvisionPostgresArchiveStalled}
      - eval_time: 32m
        alertname: RxvisionPostgresArchiveStalled
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: PostgreSQL's log is not reaching the backup.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionPostgresArchiveStalled.md
