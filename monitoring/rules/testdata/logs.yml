rule_files: [../logs.yml]
evaluation_interval: 10s

tests:
  - name: an outage at 1m, beside a busy collector, an idle one and a restart of the store
    interval: 10s
    input_series:
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="outage"}
        values: 0x6 100+100x20
      - series: otelcol_exporter_sent_log_records_total{job="rxvision-collector", instance="outage"}
        values: 0+5x6 30x20
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="busy"}
        values: 500x30
      - series: otelcol_exporter_sent_log_records_total{job="rxvision-collector", instance="busy"}
        values: 0+5x30
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="idle"}
        values: 0x30
      - series: otelcol_exporter_sent_log_records_total{job="rxvision-collector", instance="idle"}
        values: 5x30
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="restart"}
        values: 0x6 100x5 0x20
      - series: otelcol_exporter_sent_log_records_total{job="rxvision-collector", instance="restart"}
        values: 0+5x6 30x5 40+5x20
    alert_rule_test:
      - eval_time: 2m10s
        alertname: RxvisionLogShippingStalled
        exp_alerts: []
      - eval_time: 2m50s
        alertname: RxvisionLogShippingStalled
        exp_alerts:
          - exp_labels: { severity: ticket, job: rxvision-collector, instance: outage }
            exp_annotations:
              summary: The log store accepts nothing from the collector at outage, so its disk buffer is filling.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionLogShippingStalled.md

  - name: a collector that has never sent a line
    interval: 10s
    input_series:
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="new"}
        values: 100x12
    alert_rule_test:
      - eval_time: 1m
        alertname: RxvisionLogShippingStalled
        exp_alerts:
          - exp_labels: { severity: ticket, job: rxvision-collector, instance: new }
            exp_annotations:
              summary: The log store accepts nothing from the collector at new, so its disk buffer is filling.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionLogShippingStalled.md

  - name: a filling buffer
    interval: 10s
    input_series:
      - series: otelcol_exporter_queue_size{job="rxvision-collector", instance="full"}
        values: 80x6 81x12
      - series: otelcol_exporter_queue_capacity{job="rxvision-collector", instance="full"}
        values: 100x20
    alert_rule_test:
      - eval_time: 1m
        alertname: RxvisionLogBufferFull
        exp_alerts: []
      - eval_time: 2m
        alertname: RxvisionLogBufferFull
        exp_alerts:
          - exp_labels: { severity: page, job: rxvision-collector, instance: full }
            exp_annotations:
              summary: The disk buffer of the collector at full is over 80% full, and logs will soon be lost.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionLogBufferFull.md

  - name: the first rejected batch, and a later one
    interval: 10s
    input_series:
      - series: otelcol_exporter_send_failed_log_records_total{job="rxvision-collector", instance="first"}
        values: _x6 7x140 9x10
    alert_rule_test:
      - eval_time: 50s
        alertname: RxvisionLogsDiscarded
        exp_alerts: []
      - eval_time: 1m10s
        alertname: RxvisionLogsDiscarded
        exp_alerts:
          - exp_labels: { severity: ticket, job: rxvision-collector, instance: first }
            exp_annotations:
              summary: The log store rejected lines from the collector at first as invalid, and they are lost.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionLogsDiscarded.md
      - eval_time: 15m
        alertname: RxvisionLogsDiscarded
        exp_alerts: []
      - eval_time: 25m
        alertname: RxvisionLogsDiscarded
        exp_alerts:
          - exp_labels: { severity: ticket, job: rxvision-collector, instance: first }
            exp_annotations:
              summary: The log store rejected lines from the collector at first as invalid, and they are lost.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionLogsDiscarded.md

  - name: a restart, then a dead collector
    interval: 10s
    input_series:
      - series: up{job="rxvision-collector", instance="dead"}
        values: 1 0x3 1 0x12
    alert_rule_test:
      - eval_time: 40s
        alertname: RxvisionCollectorDown
        exp_alerts: []
      - eval_time: 2m10s
        alertname: RxvisionCollectorDown
        exp_alerts:
          - exp_labels: { severity: ticket, job: rxvision-collector, instance: dead }
            exp_annotations:
              summary: The log collector at dead does not respond, so the logs of its node are not shipped.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCollectorDown.md
