rule_files: [../recovery.yml]
evaluation_interval: 5m
tests:
  - name: one database is dumped, one no longer is, and one never was
    interval: 5m
    input_series:
      - {series: 'rxvision_recovery_database_dump_timestamp_seconds{database="good"}', values: 0+300x30}
      - {series: 'rxvision_recovery_database_dump_timestamp_seconds{database="old"}', values: 0 300x30}
      - {series: 'rxvision_recovery_database_dump_timestamp_seconds{database="new"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 55m, alertname: RxvisionDumpStale}
      - eval_time: 90m
        alertname: RxvisionDumpStale
        exp_alerts:
          - exp_labels: {severity: ticket, database: old}
            exp_annotations:
              summary: The backup has no dump of database old from the last hour.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDumpStale.md
          - exp_labels: {severity: ticket, database: new}
            exp_annotations:
              summary: The backup has no dump of database new from the last hour.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDumpStale.md

  - name: a drill passes, and the next ones fail
    interval: 5m
    input_series:
      - {series: 'rxvision_recovery_drill_last_success_timestamp_seconds', values: 0 300x620}
      - {series: 'rxvision_recovery_drill_failed_checks', values: 0x288 2x330}
    alert_rule_test:
      - {eval_time: 23h, alertname: RxvisionDrillFailed}
      - eval_time: 25h
        alertname: RxvisionDrillFailed
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The last recovery drill failed 2 of its checks.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDrillFailed.md
      - {eval_time: 47h, alertname: RxvisionDrillStale}
      - eval_time: 49h
        alertname: RxvisionDrillStale
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: No recovery drill has passed for two days.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDrillStale.md

  - name: a new region has no drill yet
    interval: 5m
    input_series:
      - {series: 'rxvision_recovery_drill_last_success_timestamp_seconds', values: _x600 0x20}
    alert_rule_test:
      - {eval_time: 51h, alertname: RxvisionDrillStale}
