rule_files: [../infrastructure.yml]
evaluation_interval: 10s
tests:
  - name: a GPU fails, passes its self-test and fails again
    interval: 10s
    input_series:
      - {series: 'rxvision_agent_info{instance="a",node="gpu-1",node_id="id1"}', values: 1x60}
      - {series: 'rxvision_gpu_fault{instance="a",device="GPU-1",kind="ecc"}', values: _x3 1x5 stale}
      - {series: 'rxvision_gpu_errors_total{instance="a",device="GPU-1",kind="ecc"}', values: 0x2 1x10 2x10 3x30}
    alert_rule_test:
      - {eval_time: 20s, alertname: RxvisionGPUUnhealthy}
      - eval_time: 1m
        alertname: RxvisionGPUUnhealthy
        exp_alerts:
          - exp_labels: {severity: page, instance: a, node: gpu-1, node_id: id1, device: GPU-1, kind: ecc}
            exp_annotations:
              summary: GPU GPU-1 on node gpu-1 is out of service after a fault of the kind ecc.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUUnhealthy.md
      - {eval_time: 2m, alertname: RxvisionGPUUnhealthy}
      - {eval_time: 4m, alertname: RxvisionGPUErrors}
      - eval_time: 5m
        alertname: RxvisionGPUErrors
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, node: gpu-1, node_id: id1, device: GPU-1, kind: ecc}
            exp_annotations:
              summary: GPU GPU-1 on node gpu-1 has failed 3 times in six hours with faults of the kind ecc.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUErrors.md

  - name: a busy GPU is warm, and then overheats
    interval: 10s
    input_series:
      - {series: 'rxvision_agent_info{instance="a",node="gpu-1",node_id="id1"}', values: 1x60}
      - {series: 'rxvision_gpu_temperature_celsius{instance="a",device="GPU-1"}', values: 85x12 91x12}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionGPUHot}
      - eval_time: 4m
        alertname: RxvisionGPUHot
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, node: gpu-1, node_id: id1, device: GPU-1}
            exp_annotations:
              summary: GPU GPU-1 on node gpu-1 is at 91 °C.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionGPUHot.md

  - name: one disk is almost full, one fills steadily, and one is steady
    interval: 1m
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="b",component="agent",name="agent-b"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="c",component="agent",name="agent-c"}', values: 1x60}
      - {series: 'rxvision_disk_size_bytes{instance="a",dir="/data"}', values: 1000x60}
      - {series: 'rxvision_disk_size_bytes{instance="b",dir="/data"}', values: 1000x60}
      - {series: 'rxvision_disk_size_bytes{instance="c",dir="/data"}', values: 1000x60}
      - {series: 'rxvision_disk_free_bytes{instance="a",dir="/data"}', values: 60x20 40x40}
      - {series: 'rxvision_disk_free_bytes{instance="b",dir="/data"}', values: 190-2x60}
      - {series: 'rxvision_disk_free_bytes{instance="c",dir="/data"}', values: 100x60}
    alert_rule_test:
      - {eval_time: 15m, alertname: RxvisionDiskFilling}
      - eval_time: 40m
        alertname: RxvisionDiskFilling
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, component: server, name: server-a, dir: /data}
            exp_annotations:
              summary: The disk of server server-a is filling up, with 4% free in /data.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskFilling.md
          - exp_labels: {severity: ticket, instance: b, component: agent, name: agent-b, dir: /data}
            exp_annotations:
              summary: The disk of agent agent-b is filling up, with 11% free in /data.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskFilling.md

  - name: disks fail in three ways
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="b",component="agent",name="agent-b"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="c",component="agent",name="agent-c"}', values: 1x60}
      - {series: 'rxvision_disk_writable{instance="a",dir="/data"}', values: 1x30}
      - {series: 'rxvision_raftstore_disk_writable{instance="a"}', values: 1 0 0 1x9 0x20}
      - {series: 'rxvision_disk_writable{instance="b",dir="/data"}', values: 1x12 0x20}
      - {series: 'rxvision_disk_probe_seconds{instance="c",dir="/data"}', values: 20x12 31+10x20}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionDiskUnwritable}
      - eval_time: 4m
        alertname: RxvisionDiskUnwritable
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: server, name: server-a, dir: /data}
            exp_annotations:
              summary: The disk of server server-a is full, stalled or broken, so /data cannot be written.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskUnwritable.md
          - exp_labels: {severity: page, instance: b, component: agent, name: agent-b, dir: /data}
            exp_annotations:
              summary: The disk of agent agent-b is full, stalled or broken, so /data cannot be written.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskUnwritable.md
          - exp_labels: {severity: page, instance: c, component: agent, name: agent-c, dir: /data}
            exp_annotations:
              summary: The disk of agent agent-c is full, stalled or broken, so /data cannot be written.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskUnwritable.md

  - name: slow probes and slow appends count, but not a hiccup or the disk of a node
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="b",component="server",name="server-b"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="c",component="agent",name="agent-c"}', values: 1x60}
      - {series: 'rxvision_disk_probe_seconds{instance="a",dir="/data"}', values: 0.01 3 3 3 0.4x8 2x20}
      - {series: 'rxvision_disk_probe_seconds{instance="b",dir="/data"}', values: 0.01x40}
      - {series: 'rxvision_disk_probe_seconds{instance="c",dir="/data"}', values: 2x40}
      - {series: 'rxvision_raftstore_append_seconds_sum{instance="b"}', values: 0+1x12 22+10x20}
      - {series: 'rxvision_raftstore_append_seconds_count{instance="b"}', values: 0+10x40}
    alert_rule_test:
      - {eval_time: 40s, alertname: RxvisionDiskSlow}
      - {eval_time: 2m, alertname: RxvisionDiskSlow}
      - eval_time: 4m
        alertname: RxvisionDiskSlow
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: server, name: server-a, dir: /data}
            exp_annotations:
              summary: The disk of server server-a is slow, and takes 2s to sync a write in /data.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskSlow.md
          - exp_labels: {severity: page, instance: b, component: server, name: server-b, dir: /data}
            exp_annotations:
              summary: The disk of server server-b is slow, and takes 1s to sync a write in /data.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionDiskSlow.md

  - name: a certificate of one day is fine with six hours left, until its renewal is overdue
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="agent",name="agent-a"}', values: 1x60}
      - series: 'rxvision_tls_certificate_expiry_seconds{instance="a",use="wire",certificate="own"}'
        values: 21600x9 10800x9 3600x9 -1x9
      - series: 'rxvision_tls_certificate_lifetime_seconds{instance="a",use="wire",certificate="own"}'
        values: 86400x60
    alert_rule_test:
      - {eval_time: 90s, alertname: RxvisionCertificateExpiring}
      - eval_time: 3m
        alertname: RxvisionCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, component: agent, name: agent-a, use: wire, certificate: own}
            exp_annotations:
              summary: The wire certificate of agent agent-a expires in 3h 0m 0s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateExpiring.md
      - {eval_time: 3m, alertname: RxvisionCertificateAlmostExpired}
      - eval_time: 280s
        alertname: RxvisionCertificateAlmostExpired
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: agent, name: agent-a, use: wire, certificate: own}
            exp_annotations:
              summary: The wire certificate of agent agent-a expires in 1h 0m 0s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateAlmostExpired.md
      - eval_time: 6m
        alertname: RxvisionCertificateAlmostExpired
        exp_alerts:
          - exp_labels: {severity: page, instance: a, component: agent, name: agent-a, use: wire, certificate: own}
            exp_annotations:
              summary: The wire certificate of agent agent-a has expired.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateAlmostExpired.md

  - name: long-lived certificates have fixed limits
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - series: 'rxvision_tls_certificate_expiry_seconds{instance="a",use="wire",certificate="node-ca"}'
        values: 2678400x12 2505600x12
      - series: 'rxvision_tls_certificate_lifetime_seconds{instance="a",use="wire",certificate="node-ca"}'
        values: 157680000x60
      - series: 'rxvision_tls_certificate_expiry_seconds{instance="a",use="wire",certificate="ca"}'
        values: 7862400x12 1728000x12
      - series: 'rxvision_tls_certificate_lifetime_seconds{instance="a",use="wire",certificate="ca"}'
        values: 157680000x60
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionCertificateExpiring}
      - {eval_time: 2m, alertname: RxvisionCAExpiring}
      - {eval_time: 4m, alertname: RxvisionCertificateAlmostExpired}
      - eval_time: 4m
        alertname: RxvisionCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, component: server, name: server-a, use: wire, certificate: node-ca}
            exp_annotations:
              summary: The node CA certificate of server server-a expires in 29d 0h 0m 0s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCertificateExpiring.md
      - eval_time: 4m
        alertname: RxvisionCAExpiring
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The region's CA expires in 20d 0h 0m 0s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionCAExpiring.md

  - name: only a token that has not been replaced is about to expire
    interval: 10s
    input_series:
      - {series: 'rxvision_intro_token_expiry_timestamp_seconds{role="node",node_pool="default"}', values: 86520x30}
      - {series: 'rxvision_intro_token_expiry_timestamp_seconds{role="gateway"}', values: 2592000x30}
    alert_rule_test:
      - {eval_time: 30s, alertname: RxvisionIntroTokenExpiring}
      - eval_time: 2m
        alertname: RxvisionIntroTokenExpiring
        exp_alerts:
          - exp_labels: {severity: ticket, role: node, node_pool: default}
            exp_annotations:
              summary: The token with which a new node joins expires in 1d 0h 0m 0s.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionIntroTokenExpiring.md

  - name: an election is no outage, but a lost quorum is
    interval: 10s
    input_series:
      - {series: 'rxvision_raft_leader{instance="a"}', values: 1x3 0x30}
      - {series: 'rxvision_raft_leader{instance="b"}', values: 0x5 1x6 0x20}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionNoLeader}
      - eval_time: 4m
        alertname: RxvisionNoLeader
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: No server is the leader, so the region accepts no changes.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionNoLeader.md

  - name: a dead server is remembered after its removal and across an election, until it is replaced
    interval: 10s
    input_series:
      - {series: 'rxvision_raft_expected_voters{instance="a"}', values: 3x90}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s1"}', values: 1x49 stale}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s2"}', values: 1x49 stale}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s3"}', values: 1x5 stale}
      - {series: 'rxvision_raft_healthy_voters{instance="a"}', values: 3x5 2x43 stale}
      - {series: 'rxvision_raft_peer_healthy{instance="b",peer="s1"}', values: _x52 1x30}
      - {series: 'rxvision_raft_peer_healthy{instance="b",peer="s2"}', values: _x52 1x30}
      - {series: 'rxvision_raft_peer_healthy{instance="b",peer="s4"}', values: _x60 1x20}
      - {series: 'rxvision_raft_healthy_voters{instance="b"}', values: _x52 2x7 3x20}
    alert_rule_test:
      - {eval_time: 90s, alertname: RxvisionServerDown}
      - eval_time: 2m
        alertname: RxvisionServerDown
        exp_alerts:
          - exp_labels: {severity: page, peer: s3}
            exp_annotations:
              summary: Server s3 is dead, cut off or far behind the leader.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md
      - eval_time: 510s
        alertname: RxvisionServerDown
        exp_alerts:
          - exp_labels: {severity: page, peer: s3}
            exp_annotations:
              summary: Server s3 is dead, cut off or far behind the leader.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md
      - eval_time: 9m
        alertname: RxvisionServerDown
        exp_alerts:
          - exp_labels: {severity: page, peer: s3}
            exp_annotations:
              summary: Server s3 is dead, cut off or far behind the leader.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md
      - {eval_time: 10m, alertname: RxvisionServerDown}

  - name: a restart is no outage, and a region that has grown from one server counts too
    interval: 10s
    input_series:
      - {series: 'rxvision_raft_expected_voters{instance="a"}', values: 1x90}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s1"}', values: 1x40}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s2"}', values: 1x40}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s3"}', values: 1 0 stale _ _ 1x7 stale}
      - {series: 'rxvision_raft_healthy_voters{instance="a"}', values: 3 2x3 3x7 2x20}
    alert_rule_test:
      - {eval_time: 40s, alertname: RxvisionServerDown}
      - {eval_time: 2m, alertname: RxvisionServerDown}
      - eval_time: 4m
        alertname: RxvisionServerDown
        exp_alerts:
          - exp_labels: {severity: page, peer: s3}
            exp_annotations:
              summary: Server s3 is dead, cut off or far behind the leader.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md

  - name: a server was lost before Prometheus started
    interval: 10s
    input_series:
      - {series: 'rxvision_raft_expected_voters{instance="a"}', values: 3x90}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s1"}', values: 1x9}
      - {series: 'rxvision_raft_peer_healthy{instance="a",peer="s2"}', values: 1x9}
      - {series: 'rxvision_raft_healthy_voters{instance="a"}', values: 2x9}
    alert_rule_test:
      - eval_time: 1m
        alertname: RxvisionServerDown
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: A server is dead, cut off or far behind the leader.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionServerDown.md

  - name: a gateway restarts, and later stays down
    interval: 10s
    input_series:
      - {series: 'up{job="rxvision-gateway",instance="a"}', values: 1 0 0 0 1x8 0x20}
      - {series: 'up{job="other",instance="b"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionTargetDown}
      - eval_time: 4m
        alertname: RxvisionTargetDown
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, component: gateway}
            exp_annotations:
              summary: Prometheus cannot scrape the gateway at a, so its alerts cannot fire.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionTargetDown.md

  - name: Vault is sealed briefly, and later stays sealed
    interval: 10s
    input_series:
      - {series: 'rxvision_vault_state{instance="a",address="https://v",state="sealed"}', values: 0 1 1 0x9 1x9}
      - {series: 'rxvision_vault_state{instance="b",address="https://v",state="sealed"}', values: 0x12 1x9}
    alert_rule_test:
      - {eval_time: 20s, alertname: RxvisionVaultSealed}
      - {eval_time: 2m, alertname: RxvisionVaultSealed}
      - eval_time: 3m
        alertname: RxvisionVaultSealed
        exp_alerts:
          - exp_labels: {severity: page, address: 'https://v'}
            exp_annotations:
              summary: Vault at https://v is sealed.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionVaultSealed.md

  - name: one agent loses Vault, then a server does, and then most agents
    interval: 10s
    input_series:
      - {series: 'rxvision_process_info{instance="a",component="server",name="server-a"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="b",component="agent",name="agent-b"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="c",component="agent",name="agent-c"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="d",component="agent",name="agent-d"}', values: 1x60}
      - {series: 'rxvision_process_info{instance="e",component="agent",name="agent-e"}', values: 1x60}
      - {series: 'rxvision_vault_state{instance="a",address="https://v",state="unreachable"}', values: 0x12 1x11 0x20}
      - {series: 'rxvision_vault_state{instance="b",address="https://v",state="unreachable"}', values: 1x40}
      - {series: 'rxvision_vault_state{instance="c",address="https://v",state="unreachable"}', values: 0x24 1x20}
      - {series: 'rxvision_vault_state{instance="d",address="https://v",state="unreachable"}', values: 0x24 1x20}
      - {series: 'rxvision_vault_state{instance="e",address="https://v",state="unreachable"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 2m, alertname: RxvisionVaultUnreachable}
      - eval_time: 4m
        alertname: RxvisionVaultUnreachable
        exp_alerts:
          - exp_labels: {severity: page, address: 'https://v'}
            exp_annotations:
              summary: Vault at https://v is unreachable from 2 of the processes that use it.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionVaultUnreachable.md
      - eval_time: 6m
        alertname: RxvisionVaultUnreachable
        exp_alerts:
          - exp_labels: {severity: page, address: 'https://v'}
            exp_annotations:
              summary: Vault at https://v is unreachable from 3 of the processes that use it.
              runbook_url: https://github.com/rxvision/rxvision/blob/main/monitoring/runbooks/RxvisionVaultUnreachable.md
