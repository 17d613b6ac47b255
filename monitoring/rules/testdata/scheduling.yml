rule_files:
  - ../scheduling.yml
evaluation_interval: 10s
group_eval_order: [rxvision-queue, rxvision-jobs, rxvision-nodes]
tests:
  - name: a stuck gang, across a change of leader
    interval: 10s
    input_series:
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="train",cause="gang",node_pool="gpu"}
        values: 0+10x7 stale
      - series: rxvision_queue_age_seconds{instance="s2",namespace="ml",job="train",cause="gang",node_pool="gpu"}
        values: _x10 100+10x5 stale
    alert_rule_test:
      - {alertname: RxvisionGangStuck, eval_time: 40s}
      - alertname: RxvisionGangStuck
        eval_time: 50s
        exp_alerts:
          - exp_labels: {severity: page, namespace: ml, job: train, node_pool: gpu}
            exp_annotations:
              summary: >-
                The gang of job train in namespace ml is stuck, because node pool gpu has no room for all its members
                even when the running batch jobs end.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGangStuck.md
      - alertname: RxvisionGangStuck
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: page, namespace: ml, job: train, node_pool: gpu}
            exp_annotations:
              summary: >-
                The gang of job train in namespace ml is stuck, because node pool gpu has no room for all its members
                even when the running batch jobs end.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGangStuck.md
      - alertname: RxvisionGangStuck
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, namespace: ml, job: train, node_pool: gpu}
            exp_annotations:
              summary: >-
                The gang of job train in namespace ml is stuck, because node pool gpu has no room for all its members
                even when the running batch jobs end.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGangStuck.md
      - {alertname: RxvisionGangStuck, eval_time: 190s}

  - name: gangs that wait for their turn, for a node to restart, or for new nodes
    interval: 10s
    input_series:
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="turn",cause="capacity",node_pool="gpu"}
        values: 0+10x60
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="restart",cause="gang",node_pool="gpu"}
        values: 600 610 stale
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="grow",cause="gang",node_pool="cloud"}
        values: 0+10x60
      - series: rxvision_capacity_waiting_allocations{node_pool="cloud",cause="starting"}
        values: 8x60
    alert_rule_test:
      - {alertname: RxvisionGangStuck, eval_time: 50s}
      - {alertname: RxvisionGangStuck, eval_time: 10m}
      - {alertname: RxvisionQueueAge, eval_time: 10m}

  - name: a job that stops saving, and one that goes on
    interval: 10s
    input_series:
      - series: rxvision_checkpoint_overdue{instance="s1",namespace="ml",job="stuck"}
        values: 0x5 1x30
      - series: rxvision_checkpoint_overdue{instance="s1",namespace="ml",job="fine"}
        values: 0x36
    alert_rule_test:
      - {alertname: RxvisionCheckpointOverdue, eval_time: 90s}
      - alertname: RxvisionCheckpointOverdue
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: stuck}
            exp_annotations:
              summary: Job stuck in namespace ml is running, but stores no checkpoints.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCheckpointOverdue.md

  - name: MLflow fails one save, and later all
    interval: 10s
    input_series:
      - series: rxvision_mlflow_save_failed{instance="s1"}
        values: 1 0x17 1x30
    alert_rule_test:
      - {alertname: RxvisionMLflowUnsaved, eval_time: 150s}
      - alertname: RxvisionMLflowUnsaved
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: MLflow cannot save its database or its artifacts.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionMLflowUnsaved.md

  - name: a task that is stuck, and one that was restarted
    interval: 10s
    input_series:
      - series: rxvision_agent_stuck_tasks{instance="n1",namespace="ml",job="hangs"}
        values: 1x30
      - series: rxvision_agent_stuck_tasks{instance="n1",namespace="ml",job="restarts"}
        values: 1 1 stale
    alert_rule_test:
      - {alertname: RxvisionTaskStuck, eval_time: 30s}
      - alertname: RxvisionTaskStuck
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: hangs}
            exp_annotations:
              summary: Job hangs in namespace ml is running, but shows no progress.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTaskStuck.md

  - name: long waits
    interval: 10s
    input_series:
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="big",cause="capacity",node_pool="gpu"}
        values: 3500+10x30
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="over",cause="quota",node_pool="gpu"}
        values: 3500+10x30
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="child",cause="parallel",node_pool="gpu"}
        values: 9000+10x30
      - series: rxvision_quota_limit{instance="s1",namespace="ml",quota="research",resource="cpu"}
        values: 1000x30
      - series: rxvision_quota_limit{instance="s1",namespace="ml",quota="research",resource="nvidia/gpu"}
        values: 0x30
    alert_rule_test:
      - {alertname: RxvisionQueueAge, eval_time: 160s}
      - {alertname: RxvisionQuotaStarvation, eval_time: 160s}
      - alertname: RxvisionQueueAge
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: big, cause: capacity, node_pool: gpu}
            exp_annotations:
              summary: >-
                Job big in namespace ml has waited for more than an hour in node pool gpu, with the cause capacity.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQueueAge.md
      - alertname: RxvisionQuotaStarvation
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: over, quota: research}
            exp_annotations:
              summary: >-
                Job over in namespace ml has waited for more than an hour, because quota research is used up.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQuotaStarvation.md

  - name: a flood, a burst that drains, a limited sweep, and a queue that two leaders report
    interval: 10s
    input_series:
      - series: rxvision_queue_jobs{instance="s1",namespace="flood",cause="capacity"}
        values: 300x12
      - series: rxvision_queue_jobs{instance="s1",namespace="flood",cause="quota"}
        values: 200x12
      - series: rxvision_queue_jobs{instance="s1",namespace="burst",cause="evaluation"}
        values: 900 0x12
      - series: rxvision_queue_jobs{instance="s1",namespace="sweep",cause="parallel"}
        values: 5000x12
      - series: rxvision_queue_jobs{instance="s1",namespace="busy",cause="capacity"}
        values: 499x12
      - series: rxvision_queue_jobs{instance="s2",namespace="busy",cause="capacity"}
        values: 499x12
    alert_rule_test:
      - {alertname: RxvisionQueueFlooded, eval_time: 30s}
      - alertname: RxvisionQueueFlooded
        eval_time: 40s
        exp_alerts:
          - exp_labels: {severity: page, namespace: flood}
            exp_annotations:
              summary: >-
                Namespace flood floods the queue with 500 waiting jobs.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQueueFlooded.md

  - name: a paused scheduler and a slow one
    interval: 10s
    input_series:
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="a",cause="paused",node_pool="gpu"}
        values: 0+10x12
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="b",cause="evaluation",node_pool="gpu"}
        values: 0+10x12
    alert_rule_test:
      - {alertname: RxvisionSchedulerBehind, eval_time: 1m}
      - alertname: RxvisionSchedulerBehind
        eval_time: 70s
        exp_alerts:
          - exp_labels: {severity: page, cause: paused}
            exp_annotations:
              summary: >-
                Jobs have not been evaluated for more than a minute, because the scheduler is paused.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionSchedulerBehind.md
          - exp_labels: {severity: page, cause: evaluation}
            exp_annotations:
              summary: >-
                Jobs have not been evaluated for more than a minute, because the scheduler does not keep up.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionSchedulerBehind.md

  - name: an evaluation that fails once, and one that keeps failing
    interval: 10s
    input_series:
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="once",cause="failed",node_pool="gpu"}
        values: 0+10x7 stale
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="web",cause="failed",node_pool="gpu"}
        values: 0+10x12
    alert_rule_test:
      - {alertname: RxvisionEvaluationsFailing, eval_time: 70s}
      - alertname: RxvisionEvaluationsFailing
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: page, namespace: ml, job: web}
            exp_annotations:
              summary: >-
                The evaluations of job web in namespace ml keep failing, so its changes are not carried out.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionEvaluationsFailing.md

  - name: a server sets an item aside
    interval: 10s
    input_series:
      - series: rxvision_server_items_set_aside{instance="s1"}
        values: 0x6 1x6
    alert_rule_test:
      - {alertname: RxvisionItemsSetAside, eval_time: 1m}
      - alertname: RxvisionItemsSetAside
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, instance: s1}
            exp_annotations:
              summary: >-
                Server s1 has set some of its work aside after an internal error.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionItemsSetAside.md

  - name: deployments
    interval: 10s
    input_series:
      - series: rxvision_deployment_wait_seconds{instance="s1",namespace="ml",job="bad",state="failed"}
        values: 0+10x12
      - series: rxvision_deployment_wait_seconds{instance="s1",namespace="ml",job="slow",state="running"}
        values: 1740+10x12
      - series: rxvision_deployment_wait_seconds{instance="s1",namespace="ml",job="canary",state="promotion"}
        values: 7140+10x12
      - series: rxvision_deployment_wait_seconds{instance="s1",namespace="ml",job="lunch",state="paused"}
        values: 3600+10x12
    alert_rule_test:
      - {alertname: RxvisionDeploymentFailed, eval_time: 1m}
      - {alertname: RxvisionDeploymentStuck, eval_time: 1m}
      - alertname: RxvisionDeploymentFailed
        eval_time: 70s
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: bad}
            exp_annotations:
              summary: >-
                The deployment of job bad in namespace ml has failed and was not reverted.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDeploymentFailed.md
      - alertname: RxvisionDeploymentStuck
        eval_time: 70s
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: slow, state: running}
            exp_annotations:
              summary: >-
                The deployment of job slow in namespace ml is stuck in the state running.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDeploymentStuck.md
          - exp_labels: {severity: ticket, namespace: ml, job: canary, state: promotion}
            exp_annotations:
              summary: >-
                The deployment of job canary in namespace ml is stuck in the state promotion.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDeploymentStuck.md

  - name: a task that keeps failing
    interval: 10s
    input_series:
      - series: rxvision_task_recent_failures{instance="s1",namespace="ml",job="web",task="app"}
        values: 1 2 2 3
    alert_rule_test:
      - {alertname: RxvisionTaskCrashLooping, eval_time: 20s}
      - alertname: RxvisionTaskCrashLooping
        eval_time: 30s
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: ml, job: web, task: app}
            exp_annotations:
              summary: >-
                Task app of job web in namespace ml has failed 3 times in ten minutes.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTaskCrashLooping.md

  - name: a lost node, a restarted agent, and a follower that remembers an old hold
    interval: 10s
    input_series:
      - series: rxvision_node_silent_seconds{instance="s1",node="lost",node_id="id-lost",node_pool="gpu"}
        values: 0+10x12
      - series: rxvision_node_silent_seconds{instance="s1",node="restarted",node_id="id-restarted",node_pool="gpu"}
        values: 0+10x4 stale
      - series: rxvision_fleet_hold{instance="s2"}
        values: 1x12
      - series: rxvision_raft_leader{instance="s2"}
        values: 0x12
    alert_rule_test:
      - {alertname: RxvisionNodeSilent, eval_time: 40s}
      - alertname: RxvisionNodeSilent
        eval_time: 50s
        exp_alerts:
          - exp_labels: {severity: ticket, node: lost, node_id: id-lost, node_pool: gpu}
            exp_annotations:
              summary: >-
                Node lost in node pool gpu has stopped sending heartbeats.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeSilent.md
      - {alertname: RxvisionManyNodesSilent, eval_time: 2m}

  - name: a hold is one alert
    interval: 10s
    input_series:
      - series: rxvision_node_silent_seconds{instance="s1",node="a",node_id="id-a",node_pool="gpu"}
        values: 0+10x12
      - series: rxvision_queue_age_seconds{instance="s1",namespace="ml",job="train",cause="gang",node_pool="gpu"}
        values: 0+10x12
      - series: rxvision_fleet_hold{instance="s1"}
        values: 1x12
      - series: rxvision_raft_leader{instance="s1"}
        values: 1x12
    alert_rule_test:
      - {alertname: RxvisionManyNodesSilent, eval_time: 30s}
      - alertname: RxvisionManyNodesSilent
        eval_time: 40s
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: >-
                Many nodes fell silent at once, so the servers have paused the replacement of their allocations.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionManyNodesSilent.md
      - {alertname: RxvisionNodeSilent, eval_time: 2m}
      - {alertname: RxvisionGangStuck, eval_time: 2m}

  - name: autoscalers with lasting errors and with one outage
    interval: 10s
    input_series:
      - series: rxvision_capacity_errors_total{instance="a"}
        values: 0+1x12
      - series: rxvision_capacity_errors_total{instance="b"}
        values: 0 3 5x10
    alert_rule_test:
      - {alertname: RxvisionNodeAutoscalerFailing, eval_time: 1m}
      - alertname: RxvisionNodeAutoscalerFailing
        eval_time: 70s
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: >-
                The node autoscaler at a cannot scale, because its calls to the servers or the cloud keep failing.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerFailing.md
      - {alertname: RxvisionNodeAutoscalerInactive, eval_time: 2m}

  - name: a takeover, and then no autoscaler
    interval: 10s
    input_series:
      - series: rxvision_capacity_active{instance="a"}
        values: 1 stale
      - series: rxvision_capacity_active{instance="b"}
        values: 0x4 1x7 stale
    alert_rule_test:
      - {alertname: RxvisionNodeAutoscalerInactive, eval_time: 70s}
      - {alertname: RxvisionNodeAutoscalerInactive, eval_time: 3m}
      - alertname: RxvisionNodeAutoscalerInactive
        eval_time: 190s
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: >-
                No node autoscaler holds the lock, so no nodes are added or removed.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerInactive.md

  - name: new nodes that stay unused
    interval: 10s
    input_series:
      - series: rxvision_capacity_waiting_allocations{node_pool="gpu",cause="starting"}
        values: 4x5 stale
      - series: rxvision_capacity_waiting_allocations{node_pool="gpu",cause="stalled"}
        values: _x6 4x5
    alert_rule_test:
      - {alertname: RxvisionNodeAutoscalerStalled, eval_time: 50s}
      - alertname: RxvisionNodeAutoscalerStalled
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: ticket, node_pool: gpu}
            exp_annotations:
              summary: >-
                The node autoscaler has stopped adding nodes for some jobs in node pool gpu, because the scheduler left
                the new nodes unused.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerStalled.md
