# Prometheus alert rules for hamesh. See ../docs/reference/monitoring.md.
# Scrape every node, in jobs whose names start with "hamesh".
#
# The rules aggregate with `without` and match with `ignoring`, so that alerts keep the targets' labels.
# Those labels need not identify a cluster, so a condition on all of its nodes is matched on `cluster_id`.
groups:
  # One group, because its rules are evaluated in order.
  - name: hamesh
    rules:
      # The cluster of each target. The rule reads its own result to keep the cluster of a target that is down.
      - record: instance:hamesh_cluster_info:last
        expr: |
          group without (exported_cluster_id, exported_cluster_name) (hamesh_cluster_info)
            or ignoring (cluster_id, cluster_name) (instance:hamesh_cluster_info:last and ignoring (cluster_id, cluster_name) up)

      - record: instance:hamesh_vip_served:with_cluster
        expr: |
          (hamesh_vip_gate_open + hamesh_vip_external_master)
            * ignoring (vip, cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - record: instance:hamesh_client_check_up:with_cluster
        expr: |
          hamesh_client_check_up
            * ignoring (vip, director, check, cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - record: instance:hamesh_vip_standbys:with_cluster
        expr: |
          (hamesh_vip_standbys and hamesh_vip_held == 1)
            * ignoring (vip, cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - record: instance:hamesh_vip_takeovers_10m:with_cluster
        expr: |
          (
            sum without (state) (increase(hamesh_vrrp_transitions_total{state="MASTER"}[10m]))
              unless ignoring (mode) last_over_time(hamesh_vip_info{mode="anycast"}[10m])
          )
            * ignoring (vip, cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - record: instance:hamesh_quorum:with_cluster
        expr: |
          hamesh_quorum
            * ignoring (cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - record: instance:hamesh_service_quorum:with_cluster
        expr: |
          hamesh_service_quorum
            * ignoring (service, cluster_id, cluster_name) group_left (cluster_id, cluster_name) instance:hamesh_cluster_info:last

      - alert: HameshVipNotServed
        expr: |
          max without (instance) (instance:hamesh_vip_served:with_cluster) == 0
            unless on (cluster_id, vip) instance:hamesh_vip_served:with_cluster > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node serves the VIP {{ $labels.vip }}.
          description: Run `hamesh explain {{ $labels.vip }}`.

      - alert: HameshClientCheckFailed
        expr: min without (instance) (hamesh_client_check_up) == 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: The client check {{ $labels.check }} of the VIP {{ $labels.vip }} fails from {{ $labels.director }}.
          description: Run `hamesh status` for the cause.

      - alert: HameshClientsNotServed
        expr: |
          max without (instance, director) (
            instance:hamesh_client_check_up:with_cluster and ignoring (director, check, cluster_id, cluster_name) hamesh_vip_health == 2
          ) unless on (cluster_id, vip, check) instance:hamesh_client_check_up:with_cluster > 0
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
        expr: |
          max without (instance) (instance:hamesh_vip_standbys:with_cluster) == 0
            unless on (cluster_id, vip) instance:hamesh_vip_standbys:with_cluster > 0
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

      - alert: HameshVipFailedOver
        expr: max without (instance) (increase(hamesh_vip_unplanned_moves_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: The VIP {{ $labels.vip }} has moved because of a failure.
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      - alert: HameshVipFlapping
        expr: |
          sum without (instance) (instance:hamesh_vip_takeovers_10m:with_cluster)
            and on (cluster_id, vip) sum by (cluster_id, vip) (instance:hamesh_vip_takeovers_10m:with_cluster) > 4
        labels:
          severity: warning
        annotations:
          summary: The VIP {{ $labels.vip }} has moved more than four times in 10 minutes.
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      # Every director of an anycast VIP enters MASTER, so each is counted separately.
      - alert: HameshAnnouncementFlapping
        expr: |
          sum without (state) (increase(hamesh_vrrp_transitions_total{state="MASTER"}[10m])) > 4
            and ignoring (mode) hamesh_vip_info{mode="anycast"}
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has announced the VIP {{ $labels.vip }} more than four times in 10 minutes."
          description: Run `hamesh events --vip {{ $labels.vip }}`.

      # The limit suits the default lease and advertisement interval. Prometheus 3 stores the bound as "10.0".
      - alert: HameshFailoverSlow
        expr: |
          sum without (instance, previous_holder, le) (increase(hamesh_failover_duration_seconds_bucket{le="+Inf"}[15m]))
            > sum without (instance, previous_holder, le) (increase(hamesh_failover_duration_seconds_bucket{le=~"10|10.0"}[15m]))
        labels:
          severity: warning
        annotations:
          summary: A failover took more than 10 seconds.
          description: Run `hamesh events`.

      # The second part covers a site that has been down since Prometheus started, so its cluster is unknown.
      # It needs two targets, because a single one may be a new host with a label of its own.
      - alert: HameshClusterDown
        expr: |
          group without (instance) (instance:hamesh_cluster_info:last)
            unless on (cluster_id) (instance:hamesh_cluster_info:last and ignoring (cluster_id, cluster_name) up == 1)
            or (
              count without (instance) (up{job=~"hamesh.*"} unless ignoring (cluster_id, cluster_name) instance:hamesh_cluster_info:last) > 1
                unless max without (instance) (up{job=~"hamesh.*"}) == 1
            )
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any node of the cluster.
          description: Test its VIPs from a client, and check the power and the network of its site.

      - alert: HameshNoQuorum
        expr: |
          max without (instance) (instance:hamesh_quorum:with_cluster) == 0
            unless on (cluster_id) instance:hamesh_quorum:with_cluster > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node of {{ $labels.cluster_name }} reaches a quorum.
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
        expr: min without (instance) (hamesh_node_reachable and ignoring (node) hamesh_quorum == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.node }} is unreachable.
          description: Run `hamesh doctor`.

      - alert: HameshLeasePortBlocked
        expr: min without (instance) (hamesh_node_lease_port_reachable and hamesh_node_reachable == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Lease renewals do not reach {{ $labels.node }}.
          description: Allow the lease port, by default UDP 7113, between all nodes.

      - alert: HameshLinkDown
        expr: min without (instance) (hamesh_node_link_up and ignoring (link) hamesh_node_lease_port_reachable == 1) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Link {{ $labels.link }} to {{ $labels.node }} is down.
          description: Run `hamesh status`, and check that network.

      - alert: HameshNodeLagging
        expr: max without (instance) (hamesh_node_lagging) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The member {{ $labels.node }} does not follow the Raft log.
          description: Run `hamesh status`.

      - alert: HameshDiskProblem
        expr: max without (instance, severity) (hamesh_problems{code=~"disk_.*"}) > 0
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
        expr: max without (instance) (hamesh_health) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The cluster has had problems for 15 minutes.
          description: Run `hamesh status`.

      - alert: HameshServiceDown
        # One director that has lost its path to the servers does not make the service fail.
        expr: |
          max without (instance) (instance:hamesh_service_quorum:with_cluster) == 0
            unless on (cluster_id, service) instance:hamesh_service_quorum:with_cluster > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Too few real servers of {{ $labels.service }} are up.
          description: Run `hamesh service show {{ $labels.service }}`.

      - alert: HameshRealServersDown
        expr: max without (instance, state) (hamesh_service_servers{state="down"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Real servers of {{ $labels.service }} are down: {{ $value }}."
          description: Run `hamesh service show {{ $labels.service }}`.
