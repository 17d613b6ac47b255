# Objectives and alerts for models, as their clients see them at the gateways.
# docs/operate/customize-alerts.md explains the objectives.
#
# A request is bad for the objective "errors" if its status is 500 or more, and for "latency" if it takes too long. The
# budget is the share of requests that may be bad. At a burn rate of 1, the budget of 30 days lasts exactly that long.
groups:
  - name: rxvision-models
    interval: 10s
    rules:
      # The defaults. To override one for a model, record the same name with the label "model".
      - record: model:rxvision_success_ratio:objective
        expr: 0.999
      - record: model:rxvision_latency_ratio:objective
        expr: 0.99
      - record: model:rxvision_latency_seconds:objective
        expr: 0.8

      - record: model:rxvision_requests:rate1m
        expr: sum by (model) (rate(rxvision_gateway_requests_total{model!="", call=~"infer|classify|predict|chat|completions|responses|embeddings"}[1m]))

      - record: model_objective:rxvision_budget:ratio
        labels:
          objective: errors
        expr: |
          1 - (
            max by (model) (model:rxvision_success_ratio:objective{model!=""})
              or 0 * model:rxvision_requests:rate1m + scalar(model:rxvision_success_ratio:objective{model=""})
          )
      - record: model_objective:rxvision_budget:ratio
        labels:
          objective: latency
        expr: |
          1 - (
            max by (model) (model:rxvision_latency_ratio:objective{model!=""})
              or 0 * model:rxvision_requests:rate1m + scalar(model:rxvision_latency_ratio:objective{model=""})
          )

      # The latency limit, rounded up to a bound of the histogram: 50 µs times a power of two.
      - record: model:rxvision_latency_limit:nanoseconds
        expr: |
          50000 * 2 ^ clamp(ceil(log2(20000 * (
            max by (model) (model:rxvision_latency_seconds:objective{model!=""})
              or 0 * model:rxvision_requests:rate1m + scalar(model:rxvision_latency_seconds:objective{model=""})
          ))), 1, 20)

      - record: model_objective:rxvision_bad_requests:rate1m
        labels:
          objective: errors
        expr: |
          sum by (model) (
            rate(rxvision_gateway_requests_total{model!="", call=~"infer|classify|predict|chat|completions|responses|embeddings", code=~"5.."}[1m])
          ) or 0 * model:rxvision_requests:rate1m
      # count_values turns the limit into the label "le". The sum rounds like Go's Duration.Seconds, which made that label.
      - record: model_objective:rxvision_bad_requests:rate1m
        labels:
          objective: latency
        expr: |
          sum by (model) (
            rate(rxvision_gateway_request_duration_seconds_count{call=~"infer|classify|predict|embeddings"}[1m])
          ) - sum by (model) (
            rate(rxvision_gateway_request_duration_seconds_bucket{call=~"infer|classify|predict|embeddings"}[1m])
              and on (model, le) count_values by (model) ("le",
                floor(model:rxvision_latency_limit:nanoseconds / 1e9) + model:rxvision_latency_limit:nanoseconds % 1e9 / 1e9
              )
          )

      - record: model_objective:rxvision_budget_burn:ratio5m
        expr: |
          sum_over_time(model_objective:rxvision_bad_requests:rate1m[5m])
            / on (model) group_left () (sum_over_time(model:rxvision_requests:rate1m[5m]) > 0)
            / model_objective:rxvision_budget:ratio
      - record: model_objective:rxvision_budget_burn:ratio30m
        expr: |
          sum_over_time(model_objective:rxvision_bad_requests:rate1m[30m])
            / on (model) group_left () (sum_over_time(model:rxvision_requests:rate1m[30m]) > 0)
            / model_objective:rxvision_budget:ratio
      - record: model_objective:rxvision_budget_burn:ratio1h
        expr: |
          sum_over_time(model_objective:rxvision_bad_requests:rate1m[1h])
            / on (model) group_left () (sum_over_time(model:rxvision_requests:rate1m[1h]) > 0)
            / model_objective:rxvision_budget:ratio
      - record: model_objective:rxvision_budget_burn:ratio6h
        expr: |
          sum_over_time(model_objective:rxvision_bad_requests:rate1m[6h])
            / on (model) group_left () (sum_over_time(model:rxvision_requests:rate1m[6h]) > 0)
            / model_objective:rxvision_budget:ratio

      # The share of bad requests in the last five minutes, if somebody must act now. Each long window shows that much
      # of the budget is gone: 2% in an hour, or 5% in six hours. Its short window shows that the problem persists. An
      # outage needs no long window. Fewer than ten bad requests in five minutes never count.
      - record: model_objective:rxvision_budget_burn:urgent
        expr: |
          model_objective:rxvision_budget_burn:ratio5m * model_objective:rxvision_budget:ratio
          and (
            model_objective:rxvision_budget_burn:ratio1h > 14.4 and model_objective:rxvision_budget_burn:ratio5m > 14.4
              or model_objective:rxvision_budget_burn:ratio6h > 6 and model_objective:rxvision_budget_burn:ratio30m > 6
              or model_objective:rxvision_bad_requests:rate1m / on (model) group_left () model:rxvision_requests:rate1m
                > clamp_min(model_objective:rxvision_budget:ratio, 0.5)
          )
          and 10 * sum_over_time(model_objective:rxvision_bad_requests:rate1m[5m]) >= 10

      - alert: RxvisionModelErrorBudgetBurn
        expr: model_objective:rxvision_budget_burn:urgent{objective="errors"}
        for: 30s
        labels:
          severity: page
        annotations:
          summary: >-
            Model {{ $labels.model }} has failed {{ $value | humanizePercentage }} of its requests in the last five
            minutes.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelErrorBudgetBurn.md

      - alert: RxvisionModelLatencyBudgetBurn
        expr: model_objective:rxvision_budget_burn:urgent{objective="latency"}
        for: 30s
        labels:
          severity: page
        annotations:
          summary: >-
            Model {{ $labels.model }} has exceeded its latency limit for {{ $value | humanizePercentage }} of its
            requests in the last five minutes.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelLatencyBudgetBurn.md

      # A gateway reports requests in flight only for models that have a ready replica.
      - alert: RxvisionModelWithoutReplicas
        expr: |
          sum by (model) (increase(rxvision_gateway_requests_total{
            model!="", call=~"infer|classify|predict|chat|completions|responses|embeddings", code=~"503|504"
          }[2m])) >= 5
          unless on (model) rxvision_gateway_model_in_flight
        for: 20s
        labels:
          severity: page
        annotations:
          summary: Model {{ $labels.model }} has no ready replica, so its requests fail.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelWithoutReplicas.md

      # The workers' metric adds the job, and ends the alert as soon as the canaries have stopped.
      - alert: RxvisionModelAnswersDiffer
        expr: |
          (
            (sum by (model, version) (increase(rxvision_gateway_shadow_requests_total{outcome="different"}[1m])) >= 10)
              / sum by (model, version) (increase(rxvision_gateway_shadow_requests_total{outcome=~"same|different"}[1m]))
              > 0.1
          ) * on (model, version) group_right () group by (namespace, job, model, version) (nv_inference_count)
        for: 20s
        labels:
          severity: page
        annotations:
          summary: >-
            Version {{ $labels.version }} of model {{ $labels.model }}, a canary of job {{ $labels.job }} in namespace
            {{ $labels.namespace }}, answers differently from the version that it replaces for
            {{ $value | humanizePercentage }} of requests.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelAnswersDiffer.md

      # The reason is empty unless a preferred provider has failed.
      - alert: RxvisionModelOnCPU
        expr: group by (namespace, job, alloc, model, reason) (rxvision_inference_provider_info{provider="cpu", reason!=""})
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: >-
            Model {{ $labels.model }} of job {{ $labels.job }} in namespace {{ $labels.namespace }} runs on the CPU
            instead of a GPU: {{ $labels.reason }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelOnCPU.md

  # Long windows are expensive and change slowly.
  - name: rxvision-models-slow
    interval: 1m
    rules:
      - record: model_objective:rxvision_budget_burn:ratio3d
        expr: |
          sum_over_time(model_objective:rxvision_bad_requests:rate1m[3d])
            / on (model) group_left () (sum_over_time(model:rxvision_requests:rate1m[3d]) > 0)
            / model_objective:rxvision_budget:ratio

      # A tenth of the budget is gone in three days, with at least 100 bad requests in the last six hours.
      - alert: RxvisionModelBudgetDrain
        expr: |
          model_objective:rxvision_budget_burn:ratio3d > 1
            and model_objective:rxvision_budget_burn:ratio6h > 1
            and 10 * sum_over_time(model_objective:rxvision_bad_requests:rate1m[6h]) >= 100
        labels:
          severity: ticket
        annotations:
          summary: >-
            Model {{ $labels.model }} has used its budget for {{ $labels.objective }} {{ $value | printf "%.1f" }} times
            as fast as its objective allows in the last three days.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionModelBudgetDrain.md
