# Routes for rxvision's alerts. Add your pager and your ticket system to the receivers, which must remain the last key
# of this file. See docs/operate/customize-alerts.md.

route:
  receiver: ticket
  # One notification lists all nodes, jobs or devices that have the same problem.
  group_by: [alertname, namespace, model]
  group_wait: 5s
  group_interval: 30s
  repeat_interval: 24h
  routes:
    - matchers: [severity = page]
      receiver: page
      repeat_interval: 4h

# An alert that names a cause hides the alerts for its symptoms.
inhibit_rules:
  - source_matchers: [alertname = RxvisionModelWithoutReplicas]
    target_matchers: [alertname =~ "RxvisionModel.*Budget.*"]
    equal: [model]
  - source_matchers: [alertname =~ "RxvisionModel.*BudgetBurn"]
    target_matchers: [alertname = RxvisionModelBudgetDrain]
    equal: [model, objective]
  - source_matchers: [alertname = RxvisionCertificateAlmostExpired]
    target_matchers: [alertname = RxvisionCertificateExpiring]
    equal: [instance, use, certificate]
  - source_matchers: [alertname = RxvisionNoLeader]
    target_matchers: [alertname =~ "Rxvision(ServerDown|BackupBehind)"]

receivers:
  - name: page
  - name: ticket
