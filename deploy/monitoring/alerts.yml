# Prometheus alert rules for hamesh. See ../docs/reference/monitoring.md.
# Scrape every node, with one job per cluster whose name starts with "hamesh".
groups:
  - name: hamesh-vips
    rules:
      - alert: HameshVipNotServed
        expr: max by (job, vip) (hamesh_vip_gate_open + hamesh_vip_external_master) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node serves the VIP {{ $labels.vip }}.
          description: Run `hamesh explain {{ $labels.vip }}`.

      - alert: HameshClientCheckFailed
        expr: min by (job, vip, director, check) (hamesh_client_check_up) == 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: The client check {{ $labels.check }} of the VIP {{ $labels.vip }} fails from {{ $labels.director }}.
          description: Run `hamesh status` for the cause.

      - alert: HameshClientsNotServed
        expr: |
          max by (job, vip, check) (hamesh_client_check_up) == 0
            and on (job, vip) hamesh_vip_health == 2
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The VIP {{ $labels.vip }} has a holder, but fails the client check {{ $labels.check }}.
          description: Run `hamesh status` for the cause.

      - alert: HameshAddressConflict
        expr: increase(hamesh_vip_conflicts_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: Another host responds for the VIP {{ $labels.vip }}.
          description: Run `hamesh status` on {{ $labels.instance }} for its MAC address.

      - alert: HameshVipNoStandby
        expr: max by (job, vip) (hamesh_vip_standbys and hamesh_vip_held == 1) == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: No node could take over the VIP {{ $labels.vip }}.
          description: Run `hamesh explain {{ $labels.vip }}`.

      - alert: HameshVipFault
        # A tracker with `role` causes FAULT without failing.
        expr: >
          hamesh_vrrp_state{state="FAULT"} == 1
          unless ignoring (state, tracker) (hamesh_tracker_fault == 1 and hamesh_tracker_up == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The VIP {{ $labels.vip }} is in FAULT on {{ $labels.instance }}.
          description: Run `hamesh explain {{ $labels.vip }}`.

      - alert: HameshTrackerDown
        expr: hamesh_tracker_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The tracked {{ $labels.tracker }} is down on {{ $labels.instance }}.
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      - alert: HameshVipFlapping
        expr: |
          sum by (job, vip) (increase(hamesh_vrrp_transitions_total{state="MASTER"}[10m])) > 4
            unless on (job, vip) hamesh_vip_info{mode="anycast"}
        labels:
          severity: warning
        annotations:
          summary: The VIP {{ $labels.vip }} has moved more than four times in 10 minutes.
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      # Every director of an anycast VIP enters MASTER, so each is counted separately.
      - alert: HameshAnnouncementFlapping
        expr: |
          sum by (job, instance, vip) (increase(hamesh_vrrp_transitions_total{state="MASTER"}[10m])) > 4
            and on (job, vip) hamesh_vip_info{mode="anycast"}
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has announced the VIP {{ $labels.vip }} more than four times in 10 minutes."
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      # The limit suits the default lease and advertisement interval. Prometheus 3 stores the bound as "10.0".
      - alert: HameshFailoverSlow
        expr: |
          sum by (job) (increase(hamesh_failover_duration_seconds_bucket{le="+Inf"}[15m]))
            > sum by (job) (increase(hamesh_failover_duration_seconds_bucket{le=~"10|10.0"}[15m]))
        labels:
          severity: warning
        annotations:
          summary: A failover took more than 10 seconds.
          description: Run `hamesh events`.

  - name: hamesh-cluster
    rules:
      - alert: HameshNoQuorum
        expr: max by (job) (hamesh_quorum) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node of {{ $labels.job }} reaches a quorum.
          description: Run `hamesh status`, and start or reconnect the missing voters.

      - alert: HameshNodeDown
        expr: up{job=~"hamesh.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          description: Run `systemctl status hamesh` there.

      # An isolated node reports all others as unreachable, so only nodes with a quorum count.
      - alert: HameshNodeUnreachable
        expr: min by (job, node) (hamesh_node_reachable and on (job, instance) hamesh_quorum == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.node }} is unreachable.
          description: Run `hamesh doctor`.

      - alert: HameshLeasePortBlocked
        expr: min by (job, node) (hamesh_node_lease_port_reachable and hamesh_node_reachable == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Lease renewals do not reach {{ $labels.node }}.
          description: Allow the lease port, by default UDP 7113, between all nodes.

      - alert: HameshLinkDown
        expr: min by (job, node, link) (hamesh_node_link_up and ignoring (link) hamesh_node_lease_port_reachable == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Link {{ $labels.link }} to {{ $labels.node }} is down.
          description: Run `hamesh status`, and check that network.

      - alert: HameshNodeLagging
        expr: max by (job, node) (hamesh_node_lagging) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.node }} does not follow the Raft log.
          description: Run `hamesh status`.

      - alert: HameshDiskProblem
        expr: max by (job, node, code) (hamesh_problems{code=~"disk_.*"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.node }} has a problem: {{ $labels.code }}."
          description: Run `hamesh doctor` there.

      - alert: HameshReloadRejected
        expr: hamesh_config_last_reload_successful == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejected its last reload, and runs its previous configuration."
          description: Run `hamesh reload` there for the error.

      # Covers the problems that have no rule of their own.
      - alert: HameshClusterUnhealthy
        expr: max by (job) (hamesh_health) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The cluster {{ $labels.job }} has had problems for 15 minutes.
          description: Run `hamesh status`.

  - name: hamesh-services
    rules:
      - alert: HameshServiceDown
        # One director that has lost its path to the servers does not make the service fail.
        expr: max by (job, service) (hamesh_service_quorum) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Too few real servers of {{ $labels.service }} are up.
          description: Run `hamesh service show {{ $labels.service }}`.

      - alert: HameshRealServersDown
        expr: max by (job, service) (hamesh_service_servers{state="down"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Real servers of {{ $labels.service }} are down: {{ $value }}."
          description: Run `hamesh service show {{ $labels.service }}`.
