# Alerts about what a region runs on: GPUs, disks, certificates, its servers and Vault.
groups:
  - name: rxvision-gpus
    rules:
      - alert: RxvisionGPUUnhealthy
        expr: |
          max by (instance, device, kind) (rxvision_gpu_fault)
          * on (instance) group_left (node, node_id) rxvision_agent_info
        for: 10s
        labels: {severity: page}
        annotations:
          summary: >-
            GPU {{ $labels.device }} on node {{ $labels.node }} is out of service after a fault of the kind
            {{ $labels.kind }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUUnhealthy.md

      # Such a GPU passes its self-test, and then interrupts the next job.
      - alert: RxvisionGPUErrors
        expr: |
          round(sum by (instance, device, kind) (increase(rxvision_gpu_errors_total[6h])))
          * on (instance) group_left (node, node_id) rxvision_agent_info
          >= 3
        labels: {severity: ticket}
        annotations:
          summary: >-
            GPU {{ $labels.device }} on node {{ $labels.node }} has failed {{ $value }} times in six hours with faults
            of the kind {{ $labels.kind }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUErrors.md

      - alert: RxvisionGPUHot
        expr: |
          max by (instance, device) (rxvision_gpu_temperature_celsius > 87)
          * on (instance) group_left (node, node_id) rxvision_agent_info
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: GPU {{ $labels.device }} on node {{ $labels.node }} is at {{ $value }} °C.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUHot.md

  - name: rxvision-disks
    rules:
      # The prediction needs half an hour of samples, or the first download of a model would trigger it.
      - alert: RxvisionDiskFilling
        expr: |
          max by (instance, dir) (
            rxvision_disk_free_bytes / rxvision_disk_size_bytes < 0.05
            or (
              rxvision_disk_free_bytes / rxvision_disk_size_bytes < 0.2
              and predict_linear(rxvision_disk_free_bytes[1h], 4 * 3600) < 0
              and rxvision_disk_free_bytes offset 30m
            )
          )
          * on (instance) group_left (component, name) rxvision_process_info
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The disk of {{ $labels.component }} {{ $labels.name }} is filling up, with
            {{ $value | humanizePercentage }} free in {{ $labels.dir }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskFilling.md

      - alert: RxvisionDiskUnwritable
        expr: |
          group by (instance, dir) (
            rxvision_disk_writable == 0
            or rxvision_disk_probe_seconds > 30
            or (rxvision_disk_writable and on (instance) rxvision_raftstore_disk_writable == 0)
          )
          * on (instance) group_left (component, name) rxvision_process_info
        for: 1m
        labels: {severity: page}
        annotations:
          summary: >-
            The disk of {{ $labels.component }} {{ $labels.name }} is full, stalled or broken, so {{ $labels.dir }}
            cannot be written.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskUnwritable.md

      # Only servers count, because a training job may keep the disk of its node busy for a long time.
      - alert: RxvisionDiskSlow
        expr: |
          max by (instance, dir) (
            rxvision_disk_probe_seconds > 0.5
            or (
              rate(rxvision_raftstore_append_seconds_sum[30s]) / rate(rxvision_raftstore_append_seconds_count[30s]) > 0.5
            ) * on (instance) group_left (dir) group by (instance, dir) (rxvision_disk_probe_seconds)
          )
          * on (instance) group_left (component, name) rxvision_process_info{component="server"}
        for: 40s
        labels: {severity: page}
        annotations:
          summary: >-
            The disk of server {{ $labels.name }} is slow, and takes {{ $value | humanizeDuration }} to sync a write
            in {{ $labels.dir }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskSlow.md

  - name: rxvision-certificates
    rules:
      # A certificate that renews itself does so before the last quarter of its lifetime, however short that is.
      - alert: RxvisionCertificateExpiring
        expr: |
          max by (instance, use, certificate) (
            rxvision_tls_certificate_expiry_seconds{certificate!="ca"}
            < clamp_max(rxvision_tls_certificate_lifetime_seconds / 6, 30 * 86400)
          )
          * on (instance) group_left (component, name) rxvision_process_info
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: >-
            The {{ if eq $labels.certificate "node-ca" }}node CA{{ else }}{{ $labels.use }}{{ end }} certificate of
            {{ $labels.component }} {{ $labels.name }} {{ if gt $value 0.0 }}expires in
            {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateExpiring.md

      - alert: RxvisionCertificateAlmostExpired
        expr: |
          max by (instance, use, certificate) (
            rxvision_tls_certificate_expiry_seconds{certificate!="ca"}
            < clamp_max(rxvision_tls_certificate_lifetime_seconds / 12, 2 * 86400)
          )
          * on (instance) group_left (component, name) rxvision_process_info
        for: 30s
        labels: {severity: page}
        annotations:
          summary: >-
            The {{ if eq $labels.certificate "node-ca" }}node CA{{ else }}{{ $labels.use }}{{ end }} certificate of
            {{ $labels.component }} {{ $labels.name }} {{ if gt $value 0.0 }}expires in
            {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateAlmostExpired.md

      - alert: RxvisionCAExpiring
        expr: |
          min(
            rxvision_tls_certificate_expiry_seconds{certificate="ca"}
            < clamp_max(rxvision_tls_certificate_lifetime_seconds / 6, 90 * 86400)
          )
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The region's CA {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has
            expired{{ end }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCAExpiring.md

      - alert: RxvisionIntroTokenExpiring
        expr: max by (role, node_pool) (rxvision_intro_token_expiry_timestamp_seconds) - time() < 5 * 86400
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The token with which a new {{ $labels.role }} joins {{ if gt $value 0.0 }}expires in
            {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionIntroTokenExpiring.md

  - name: rxvision-servers
    rules:
      - alert: RxvisionNoLeader
        expr: absent(rxvision_raft_leader == 1)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No server is the leader, so the region accepts no changes.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNoLeader.md

      # A complete region has an odd number of servers, and at least as many as it was created with.
      - record: region:rxvision_raft_healthy_voters:too_few
        expr: |
          max(rxvision_raft_healthy_voters) < max(rxvision_raft_expected_voters)
          or max(rxvision_raft_healthy_voters) % 2 == 0

      # The leader removes a dead server within seconds, and with it the series. This rule reads its own last result to
      # remember such a server until the region is complete again. It also bridges elections.
      - record: peer:rxvision_raft_peer_healthy:last
        expr: |
          max by (peer) (rxvision_raft_peer_healthy)
          or (peer:rxvision_raft_peer_healthy:last unless on () rxvision_raft_peer_healthy)
          or (0 * peer:rxvision_raft_peer_healthy:last and on () region:rxvision_raft_healthy_voters:too_few)

      # The second part fires if Prometheus has never seen the missing server.
      - alert: RxvisionServerDown
        expr: |
          peer:rxvision_raft_peer_healthy:last == 0
          or (region:rxvision_raft_healthy_voters:too_few unless on () peer:rxvision_raft_peer_healthy:last == 0)
        for: 50s
        labels: {severity: page}
        annotations:
          summary: >-
            {{ with $labels.peer }}Server {{ . }}{{ else }}A server{{ end }} is dead, cut off or far behind the
            leader.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md

      - alert: RxvisionTargetDown
        expr: |
          max by (instance, component) (
            label_replace(up{job=~"rxvision-(server|agent|gateway)"} == 0, "component", "$1", "job", "rxvision-(.*)")
          )
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Prometheus cannot scrape the {{ $labels.component }} at {{ $labels.instance }}, so its alerts cannot fire.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTargetDown.md

  - name: rxvision-vault
    rules:
      - alert: RxvisionVaultSealed
        expr: count by (address) (rxvision_vault_state{state="sealed"} == 1)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: Vault at {{ $labels.address }} is sealed.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionVaultSealed.md

      # A few agents that are cut off are a problem of their nodes.
      - alert: RxvisionVaultUnreachable
        expr: |
          count by (address) (rxvision_vault_state{state="unreachable"} == 1)
          and on (address) (
            avg by (address) (rxvision_vault_state{state="unreachable"}) >= 0.5
            or (
              rxvision_vault_state{state="unreachable"} == 1
              and on (instance) rxvision_process_info{component!="agent"}
            )
          )
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Vault at {{ $labels.address }} is unreachable from {{ $value }} of the processes that use it.
          runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionVaultUnreachable.md
