# Alerts for the queue, for deployments and tasks, and for nodes that fall silent.
#
# Only the leader exports the region's state. The rules drop the label "instance" and look back 30 seconds, so that a
# change of leader neither repeats nor resolves an alert.
groups:
  - name: rxvision-queue
    rules:
      - record: region:rxvision_fleet_hold:max
        expr: max(max_over_time(rxvision_fleet_hold[30s]) and max_over_time(rxvision_raft_leader[30s]) == 1)

      # Children that wait for rx_max_parallel are queued on purpose. A hold or a pause is not the fault of a tenant.
      - record: namespace:rxvision_queue_jobs:sum
        expr: sum by (instance, namespace) (rxvision_queue_jobs{cause!~"parallel|hold|paused"})

      # A gang that waits for its turn has the cause "capacity". The leader reports "gang" only if the gang would not
      # fit even after all finite work has ended, so this alert need not wait long. New nodes may be on their way,
      # though.
      - alert: RxvisionGangStuck
        expr: |
          max by (namespace, job, node_pool) (max_over_time(rxvision_queue_age_seconds{cause="gang"}[30s]))
          unless on (node_pool) max_over_time(rxvision_capacity_waiting_allocations{cause="starting"}[30s]) > 0
          unless on () region:rxvision_fleet_hold:max == 1
        for: 50s
        labels:
          severity: page
        annotations:
          summary: >-
            The gang of job {{ $labels.job }} in namespace {{ $labels.namespace }} is stuck, because node pool
            {{ $labels.node_pool }} has no room for all its members even when the running batch jobs end.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGangStuck.md

      - alert: RxvisionQueueAge
        expr: |
          max by (namespace, job, cause, node_pool) (
            max_over_time(rxvision_queue_age_seconds{cause=~"capacity|constraint"}[30s])
          ) > 3600
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: >-
            Job {{ $labels.job }} in namespace {{ $labels.namespace }} has waited for more than an hour in node pool
            {{ $labels.node_pool }}, with the cause {{ $labels.cause }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQueueAge.md

      - alert: RxvisionCheckpointOverdue
        expr: max by (namespace, job) (max_over_time(rxvision_checkpoint_overdue[30s])) == 1
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: Job {{ $labels.job }} in namespace {{ $labels.namespace }} is running, but stores no checkpoints.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCheckpointOverdue.md

      - alert: RxvisionMLflowUnsaved
        expr: max(max_over_time(rxvision_mlflow_save_failed[30s])) == 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: MLflow cannot save its database or its artifacts.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionMLflowUnsaved.md

      # The agents export this one. A task that asks to be restarted is not stuck for long enough.
      - alert: RxvisionTaskStuck
        expr: max by (namespace, job) (rxvision_agent_stuck_tasks) > 0
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: Job {{ $labels.job }} in namespace {{ $labels.namespace }} is running, but shows no progress.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTaskStuck.md

      - alert: RxvisionQuotaStarvation
        expr: |
          (max by (namespace, job) (max_over_time(rxvision_queue_age_seconds{cause="quota"}[30s])) > 3600)
          * on (namespace) group_left (quota)
          group by (namespace, quota) (max_over_time(rxvision_quota_limit[30s]))
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: >-
            Job {{ $labels.job }} in namespace {{ $labels.namespace }} has waited for more than an hour, because quota
            {{ $labels.quota }} is used up.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQuotaStarvation.md

      - alert: RxvisionQueueFlooded
        expr: max by (namespace) (max_over_time(namespace:rxvision_queue_jobs:sum[30s])) >= 500
        for: 40s
        labels:
          severity: page
        annotations:
          summary: >-
            Namespace {{ $labels.namespace }} floods the queue with {{ $value }} waiting jobs.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionQueueFlooded.md

      - alert: RxvisionSchedulerBehind
        expr: max by (cause) (max_over_time(rxvision_queue_age_seconds{cause=~"evaluation|paused"}[30s])) > 60
        labels:
          severity: page
        annotations:
          summary: >-
            Jobs have not been evaluated for more than a minute, because the scheduler
            {{ if eq $labels.cause "paused" }}is paused{{ else }}does not keep up{{ end }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionSchedulerBehind.md

      # A failed evaluation is retried after 60 seconds, so this means that the retry has failed too.
      - alert: RxvisionEvaluationsFailing
        expr: max by (namespace, job) (max_over_time(rxvision_queue_age_seconds{cause="failed"}[30s])) > 75
        labels:
          severity: page
        annotations:
          summary: >-
            The evaluations of job {{ $labels.job }} in namespace {{ $labels.namespace }} keep failing, so its changes
            are not carried out.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionEvaluationsFailing.md

      - alert: RxvisionItemsSetAside
        expr: max by (instance) (rxvision_server_items_set_aside) > 0
        labels:
          severity: page
        annotations:
          summary: >-
            Server {{ $labels.instance }} has set some of its work aside after an internal error.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionItemsSetAside.md

  - name: rxvision-jobs
    rules:
      - alert: RxvisionDeploymentFailed
        expr: max by (namespace, job) (max_over_time(rxvision_deployment_wait_seconds{state="failed"}[30s])) > 60
        labels:
          severity: ticket
        annotations:
          summary: >-
            The deployment of job {{ $labels.job }} in namespace {{ $labels.namespace }} has failed and was not
            reverted.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDeploymentFailed.md

      # By default, a running deployment fails after ten minutes without progress. Jobs can lengthen or remove that
      # deadline.
      - alert: RxvisionDeploymentStuck
        expr: |
          max by (namespace, job, state) (
            max_over_time(rxvision_deployment_wait_seconds{state="running"}[30s]) > 1800
            or max_over_time(rxvision_deployment_wait_seconds{state=~"analysis|promotion|paused"}[30s]) > 7200
          )
        labels:
          severity: ticket
        annotations:
          summary: >-
            The deployment of job {{ $labels.job }} in namespace {{ $labels.namespace }} is stuck in the state
            {{ $labels.state }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDeploymentStuck.md

      - alert: RxvisionTaskCrashLooping
        expr: max by (namespace, job, task) (max_over_time(rxvision_task_recent_failures[30s])) >= 3
        labels:
          severity: ticket
        annotations:
          summary: >-
            Task {{ $labels.task }} of job {{ $labels.job }} in namespace {{ $labels.namespace }} has failed
            {{ $value }} times in ten minutes.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTaskCrashLooping.md

  - name: rxvision-nodes
    rules:
      # An agent that restarts is back sooner. During a hold, RxvisionManyNodesSilent stands for all nodes.
      - alert: RxvisionNodeSilent
        expr: |
          max by (node, node_id, node_pool) (max_over_time(rxvision_node_silent_seconds[30s])) > 45
          unless on () region:rxvision_fleet_hold:max == 1
        labels:
          severity: ticket
        annotations:
          summary: >-
            Node {{ $labels.node }} in node pool {{ $labels.node_pool }} has stopped sending heartbeats.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeSilent.md

      - alert: RxvisionManyNodesSilent
        expr: region:rxvision_fleet_hold:max == 1
        for: 40s
        labels:
          severity: page
        annotations:
          summary: >-
            Many nodes fell silent at once, so the servers have paused the replacement of their allocations.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionManyNodesSilent.md

      # The errors of one short outage leave the window before the alert fires.
      - alert: RxvisionNodeAutoscalerFailing
        expr: sum by (instance) (increase(rxvision_capacity_errors_total[45s])) > 0
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: >-
            The node autoscaler at {{ $labels.instance }} cannot scale, because its calls to the servers or the cloud
            keep failing.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerFailing.md

      # A standby takes over within about 35 seconds. The rule is silent in a region that has not had an autoscaler
      # lately.
      - alert: RxvisionNodeAutoscalerInactive
        expr: (max(rxvision_capacity_active) or 0 * max(max_over_time(rxvision_capacity_active[1h]))) == 0
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: >-
            No node autoscaler holds the lock, so no nodes are added or removed.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerInactive.md

      - alert: RxvisionNodeAutoscalerStalled
        expr: max by (node_pool) (max_over_time(rxvision_capacity_waiting_allocations{cause="stalled"}[30s])) > 0
        labels:
          severity: ticket
        annotations:
          summary: >-
            The node autoscaler has stopped adding nodes for some jobs in node pool {{ $labels.node_pool }}, because
            the scheduler left the new nodes unused.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNodeAutoscalerStalled.md
