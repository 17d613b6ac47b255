rule_files: [../recovery.yml]
evaluation_interval: 10s
tests:
  - name: occasional failures are harmless, and lasting ones name their cause
    interval: 10s
    input_series:
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="unreachable"}', values: 0+1x9 9x60}
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="full"}', values: 0x12 40+40x60}
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="denied"}', values: 0x70}
      - {series: 'rxvision_recovery_problems{instance="a"}', values: 0x12 1x60}
      - {series: 'rxvision_recovery_lag_seconds{instance="a"}', values: 0x12 10+10x60}
      - {series: 'rxvision_recovery_standby{instance="a"}', values: 0x70}
    alert_rule_test:
      - {eval_time: 90s, alertname: RxvisionBackupFailing}
      - eval_time: 3m
        alertname: RxvisionBackupFailing
        exp_alerts:
          - exp_labels: {severity: page, cause: full}
            exp_annotations:
              summary: The backup is failing because its bucket is full.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupFailing.md
      - {eval_time: 10m, alertname: RxvisionBackupBehind}
      - {eval_time: 10m, alertname: RxvisionBackupProblem}

  - name: every cause has its text
    interval: 10s
    input_series:
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="denied"}', values: 0+1x9}
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="unreachable"}', values: 0+1x9}
      - {series: 'rxvision_recovery_bucket_failures_total{instance="a",cause="other"}', values: 0+1x9}
      - {series: 'rxvision_recovery_problems{instance="a"}', values: 1x9}
    alert_rule_test:
      - eval_time: 1m
        alertname: RxvisionBackupFailing
        exp_alerts:
          - exp_labels: {severity: page, cause: denied}
            exp_annotations:
              summary: The backup is failing because its bucket denies access.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupFailing.md
          - exp_labels: {severity: page, cause: unreachable}
            exp_annotations:
              summary: The backup is failing because its bucket is unreachable.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupFailing.md
          - exp_labels: {severity: page, cause: other}
            exp_annotations:
              summary: The backup is failing because its bucket rejects requests.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupFailing.md

  - name: the backup and a standby fall behind
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="b",component="server",name="server-b"}', values: 1x60}
      - {series: 'rxvision_recovery_standby{instance="a"}', values: 0x40}
      - {series: 'rxvision_recovery_standby{instance="b"}', values: 1x40}
      - {series: 'rxvision_recovery_lag_seconds{instance="a"}', values: 20x24 90x12}
      - {series: 'rxvision_recovery_lag_seconds{instance="b"}', values: 20x12 45x24}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionStandbyBehind}
      - {eval_time: 4m, alertname: RxvisionBackupBehind}
      - eval_time: 6m
        alertname: RxvisionBackupBehind
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The backup lacks the changes of the last 1m 30s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupBehind.md
      - eval_time: 6m
        alertname: RxvisionStandbyBehind
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, component: server, name: server-b}
            exp_annotations:
              summary: Standby server-b last caught up with the backup 45s ago.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionStandbyBehind.md

  - name: a problem lasts
    interval: 10s
    input_series:
      - {series: 'rxvision_recovery_problems{instance="a"}', values: 0 1x60}
    alert_rule_test:
      - {eval_time: 5m, alertname: RxvisionBackupProblem}
      - eval_time: 7m
        alertname: RxvisionBackupProblem
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The status of the backup has listed a problem for five minutes.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionBackupProblem.md

  - name: a server starts without a lease, and later loses it
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_recovery_fenced{instance="a"}', values: 1 1 0x9 1x9}
    alert_rule_test:
      - {eval_time: 10s, alertname: RxvisionServerFenced}
      - eval_time: 3m
        alertname: RxvisionServerFenced
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: server, name: server-a}
            exp_annotations:
              summary: Server server-a rejects writes because it cannot renew its lease in the bucket.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerFenced.md

  - name: a standby diverges and repairs itself
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_recovery_diverged{instance="a"}', values: 0x6 1 0x30}
    alert_rule_test:
      - {eval_time: 1m, alertname: RxvisionStandbyDiverged}
      - eval_time: 5m
        alertname: RxvisionStandbyDiverged
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: server, name: server-a}
            exp_annotations:
              summary: The state of standby server-a has differed from that of the active site in the last hour.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionStandbyDiverged.md

  - name: a model is not copied
    interval: 1m
    input_series:
      - {series: 'rxvision_recovery_uncopied_models{instance="a"}', values: 2x40}
    alert_rule_test:
      - {eval_time: 20m, alertname: RxvisionModelsUncopied}
      - eval_time: 35m
        alertname: RxvisionModelsUncopied
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The backup has lacked model versions for half an hour, currently 2.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelsUncopied.md

  - name: archives stop after a change of leader
    interval: 1m
    input_series:
      - {series: 'rxvision_archive_interval_seconds{instance="a"}', values: 600x40}
      - {series: 'rxvision_archive_last_success_timestamp_seconds{instance="a"}', values: 0 60x4 stale}
      - {series: 'rxvision_archive_last_success_timestamp_seconds{instance="b"}', values: 0x6 60x40}
    alert_rule_test:
      - {eval_time: 25m, alertname: RxvisionArchiveStale}
      - eval_time: 31m
        alertname: RxvisionArchiveStale
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The newest scheduled archive is 30m 0s old.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionArchiveStale.md

  - name: the first archive fails
    interval: 1m
    input_series:
      - {series: 'rxvision_archive_last_success_timestamp_seconds{instance="a"}', values: 0x9}
      - {series: 'rxvision_archive_failures_total{instance="a"}', values: 0x3 1+1x6}
    alert_rule_test:
      - {eval_time: 3m, alertname: RxvisionArchiveStale}
      - eval_time: 7m
        alertname: RxvisionArchiveStale
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The first scheduled archive cannot be written.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionArchiveStale.md
