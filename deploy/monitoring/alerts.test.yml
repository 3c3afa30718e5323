# Run with `promtool test rules alerts.test.yml`. Each test has series that must fire and similar ones that must not.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a VIP is served by any node or by an external router
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x3
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb2", cluster_name="edge", cluster_id="a1"}'
        values: 1x3
      - series: 'hamesh_cluster_info{job="hamesh-other", instance="lb9", cluster_name="other", cluster_id="b2"}'
        values: 1x3
      - series: 'hamesh_vip_gate_open{job="hamesh", instance="lb1", vip="web"}'
        values: 1 0 0 0 0
      - series: 'hamesh_vip_gate_open{job="hamesh", instance="lb2", vip="web"}'
        values: 0 1 0 0 0
      - series: 'hamesh_vip_external_master{job="hamesh", instance="lb1", vip="web"}'
        values: 0x4
      - series: 'hamesh_vip_external_master{job="hamesh", instance="lb2", vip="web"}'
        values: 0x4
      - series: 'hamesh_vip_gate_open{job="hamesh", instance="lb1", vip="legacy"}'
        values: 0x4
      - series: 'hamesh_vip_external_master{job="hamesh", instance="lb1", vip="legacy"}'
        values: 1x4
      - series: 'hamesh_vip_gate_open{job="hamesh-other", instance="lb9", vip="web"}'
        values: 1x4
      - series: 'hamesh_vip_external_master{job="hamesh-other", instance="lb9", vip="web"}'
        values: 0x4
    alert_rule_test:
      - alertname: HameshVipNotServed
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshVipNotServed
        eval_time: 3m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, vip: web, severity: critical }
            exp_annotations:
              summary: "No node serves the VIP web."
              description: "Run `hamesh explain web`."

  - name: a client check is critical only if it fails everywhere
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x4
      - series: 'hamesh_client_check_up{job="hamesh", instance="lb1", vip="web", director="lb2", check="tcp"}'
        values: 1 0 0 0 0
      - series: 'hamesh_client_check_up{job="hamesh", instance="lb1", vip="web", director="lb3", check="tcp"}'
        values: 1 1 1 0 0
      - series: 'hamesh_vip_health{job="hamesh", instance="lb1", vip="web"}'
        values: 0 1 1 2 2
    alert_rule_test:
      - alertname: HameshClientCheckFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, vip: web, director: lb2, check: tcp, severity: warning }
            exp_annotations:
              summary: "The client check tcp of the VIP web fails from lb2."
              description: "Run `hamesh status` for the cause."
      - alertname: HameshClientsNotServed
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshClientsNotServed
        eval_time: 4m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, vip: web, check: tcp, severity: critical }
            exp_annotations:
              summary: "The VIP web has a holder, but fails the client check tcp."
              description: "Run `hamesh status` for the cause."

  - name: split brain alerts at once
    interval: 1m
    input_series:
      - series: 'hamesh_vip_conflicts_total{job="hamesh", instance="lb1", vip="web"}'
        values: 3 3 4
    alert_rule_test:
      - alertname: HameshAddressConflict
        eval_time: 1m
        exp_alerts: []
      - alertname: HameshAddressConflict
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb1, vip: web, severity: critical }
            exp_annotations:
              summary: "Another host responds for the VIP web."
              description: "Run `hamesh status` on lb1 for its MAC address."

  - name: only a VIP with a holder can lack a standby
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x3
      - series: 'hamesh_vip_standbys{job="hamesh", instance="lb1", vip="web"}'
        values: 1 0x4
      - series: 'hamesh_vip_held{job="hamesh", instance="lb1", vip="web"}'
        values: 1x5
      - series: 'hamesh_vip_standbys{job="hamesh", instance="lb1", vip="dark"}'
        values: 0x5
      - series: 'hamesh_vip_held{job="hamesh", instance="lb1", vip="dark"}'
        values: 0x5
    alert_rule_test:
      - alertname: HameshVipNoStandby
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshVipNoStandby
        eval_time: 3m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, vip: web, severity: warning }
            exp_annotations:
              summary: "No node could take over the VIP web."
              description: "Run `hamesh explain web`."

  - name: a failed tracker causes FAULT on a standby
    interval: 1m
    input_series:
      - series: 'hamesh_tracker_up{job="hamesh", instance="lb2", vip="web", tracker="process haproxy"}'
        values: 1 0 0
      - series: 'hamesh_vrrp_state{job="hamesh", instance="lb2", vip="web", state="FAULT"}'
        values: 0 1 1
      - series: 'hamesh_vrrp_state{job="hamesh", instance="lb1", vip="web", state="MASTER"}'
        values: 1 1 1
    alert_rule_test:
      - alertname: HameshVipFault
        eval_time: 1m
        exp_alerts: []
      - alertname: HameshVipFault
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb2, vip: web, state: FAULT, severity: warning }
            exp_annotations:
              summary: "The VIP web is in FAULT on lb2."
              description: "Run `hamesh explain web`."
      - alertname: HameshTrackerDown
        eval_time: 1m
        exp_alerts: []
      - alertname: HameshTrackerDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb2, vip: web, tracker: process haproxy, severity: warning }
            exp_annotations:
              summary: "The tracked process haproxy is down on lb2."
              description: "Run `hamesh events --vip web`."

  - name: one unplanned move alerts for 10 minutes, and a restart does not
    interval: 1m
    input_series:
      - series: 'hamesh_vip_unplanned_moves_total{job="hamesh", site="ams", instance="lb2", vip="web"}'
        values: 2 0x12
      - series: 'hamesh_vip_unplanned_moves_total{job="hamesh", site="fra", instance="lb1", vip="web"}'
        values: 0 0 stale
      - series: 'hamesh_vip_unplanned_moves_total{job="hamesh", site="fra", instance="lb2", vip="web"}'
        values: 0 0 1x11
    alert_rule_test:
      - alertname: HameshVipFailedOver
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, vip: web, severity: warning }
            exp_annotations:
              summary: "The VIP web has moved because of a failure."
              description: "Run `hamesh events --vip web`."
      - alertname: HameshVipFailedOver
        eval_time: 12m
        exp_alerts: []

  - name: moves are summed over the nodes
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x13
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb2", cluster_name="edge", cluster_id="a1"}'
        values: 1x13
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb3", cluster_name="edge", cluster_id="a1"}'
        values: 1x13
      - series: 'hamesh_vrrp_transitions_total{job="hamesh", instance="lb1", vip="web", state="MASTER"}'
        values: 1x10 2 3 4
      - series: 'hamesh_vrrp_transitions_total{job="hamesh", instance="lb2", vip="web", state="MASTER"}'
        values: 0x10 1 2 3
      - series: 'hamesh_vrrp_transitions_total{job="hamesh", instance="lb3", vip="web", state="FAULT"}'
        values: 0+9x13
    alert_rule_test:
      - alertname: HameshVipFlapping
        eval_time: 11m
        exp_alerts: []
      - alertname: HameshVipFlapping
        eval_time: 13m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, vip: web, severity: warning }
            exp_annotations:
              summary: "The VIP web has moved more than four times in 10 minutes."
              description: "Run `hamesh events --vip web`."

  - name: announcements of an anycast VIP are counted per director
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x13
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb2", cluster_name="edge", cluster_id="a1"}'
        values: 1x13
      - series: 'hamesh_cluster_info{job="hamesh-other", instance="lb9", cluster_name="other", cluster_id="b2"}'
        values: 1x13
      - series: 'hamesh_vip_info{job="hamesh", instance="lb1", vip="web", mode="anycast"}'
        values: 1x13
      - series: 'hamesh_vip_info{job="hamesh", instance="lb2", vip="web", mode="anycast"}'
        values: 1x13
      - series: 'hamesh_vrrp_transitions_total{job="hamesh", instance="lb1", vip="web", state="MASTER"}'
        values: 1x10 2 3 4
      - series: 'hamesh_vrrp_transitions_total{job="hamesh", instance="lb2", vip="web", state="MASTER"}'
        values: 1x10 3 5 7
      - series: 'hamesh_vrrp_transitions_total{job="hamesh-other", instance="lb9", vip="web", state="MASTER"}'
        values: 1x10 3 5 7
    alert_rule_test:
      - alertname: HameshAnnouncementFlapping
        eval_time: 13m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb2, vip: web, severity: warning }
            exp_annotations:
              summary: "lb2 has announced the VIP web more than four times in 10 minutes."
              description: "Run `hamesh events --vip web`."
      - alertname: HameshVipFlapping
        eval_time: 13m
        exp_alerts:
          - exp_labels: { job: hamesh-other, cluster_name: other, cluster_id: b2, vip: web, severity: warning }
            exp_annotations:
              summary: "The VIP web has moved more than four times in 10 minutes."
              description: "Run `hamesh events --vip web`."

  - name: only a failover above the limit is slow
    interval: 1m
    input_series:
      - series: 'hamesh_failover_duration_seconds_bucket{job="hamesh", instance="lb2", previous_holder="silent", le="10"}'
        values: 0 1 1 1
      - series: 'hamesh_failover_duration_seconds_bucket{job="hamesh", instance="lb2", previous_holder="silent", le="+Inf"}'
        values: 0 1 1 2
    alert_rule_test:
      - alertname: HameshFailoverSlow
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshFailoverSlow
        eval_time: 3m
        exp_alerts:
          - exp_labels: { job: hamesh, severity: warning }
            exp_annotations:
              summary: "A failover took more than 10 seconds."
              description: "Run `hamesh events`."

  - name: an isolated node is unreachable, and the others keep the quorum
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x4
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb3", cluster_name="edge", cluster_id="a1"}'
        values: 1x4
      - series: 'hamesh_quorum{job="hamesh", instance="lb1"}'
        values: 1 1 1 0 0
      - series: 'hamesh_quorum{job="hamesh", instance="lb3"}'
        values: 0x4
      - series: 'hamesh_node_reachable{job="hamesh", instance="lb1", node="lb3"}'
        values: 0x4
      - series: 'hamesh_node_reachable{job="hamesh", instance="lb3", node="lb1"}'
        values: 0x4
    alert_rule_test:
      - alertname: HameshNodeUnreachable
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, node: lb3, severity: warning }
            exp_annotations:
              summary: "The member lb3 is unreachable."
              description: "Run `hamesh doctor`."
      - alertname: HameshNoQuorum
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshNoQuorum
        eval_time: 4m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, severity: critical }
            exp_annotations:
              summary: "No node of edge reaches a quorum."
              description: "Run `hamesh status`, and start or reconnect the missing voters."

  - name: the lease port is blocked only if the mesh port works
    interval: 1m
    input_series:
      - series: 'hamesh_node_reachable{job="hamesh", instance="lb1", node="lb2"}'
        values: 1x2
      - series: 'hamesh_node_lease_port_reachable{job="hamesh", instance="lb1", node="lb2"}'
        values: 1 0 0
      - series: 'hamesh_node_reachable{job="hamesh", instance="lb1", node="lb3"}'
        values: 0x2
      - series: 'hamesh_node_lease_port_reachable{job="hamesh", instance="lb1", node="lb3"}'
        values: 0x2
    alert_rule_test:
      - alertname: HameshLeasePortBlocked
        eval_time: 1m
        exp_alerts: []
      - alertname: HameshLeasePortBlocked
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, node: lb2, severity: warning }
            exp_annotations:
              summary: "Lease renewals do not reach lb2."
              description: "Allow the lease port, by default UDP 7113, between all nodes."

  - name: a link is down only if the member is connected
    interval: 1m
    input_series:
      - series: 'hamesh_node_lease_port_reachable{job="hamesh", instance="lb1", node="lb2"}'
        values: 1x2
      - series: 'hamesh_node_link_up{job="hamesh", instance="lb1", node="lb2", link="2"}'
        values: 1 0 0
      - series: 'hamesh_node_lease_port_reachable{job="hamesh", instance="lb1", node="lb3"}'
        values: 0x2
      - series: 'hamesh_node_link_up{job="hamesh", instance="lb1", node="lb3", link="2"}'
        values: 0x2
    alert_rule_test:
      - alertname: HameshLinkDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, node: lb2, link: "2", severity: warning }
            exp_annotations:
              summary: "Link 2 to lb2 is down."
              description: "Run `hamesh status`, and check that network."

  - name: a failed scrape counts only for hamesh
    interval: 1m
    input_series:
      - series: 'up{job="hamesh", instance="lb1"}'
        values: 0x2
      - series: 'up{job="hamesh", instance="lb2"}'
        values: 1 0 1
      - series: 'up{job="node", instance="db1"}'
        values: 0x2
    alert_rule_test:
      - alertname: HameshNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb1, severity: warning }
            exp_annotations:
              summary: "Prometheus cannot scrape lb1."
              description: "Run `systemctl status hamesh` there."

  - name: a corrected file ends the rejected reload
    interval: 1m
    input_series:
      - series: 'hamesh_config_last_reload_successful{job="hamesh", instance="lb1"}'
        values: 0x6
      - series: 'hamesh_config_last_reload_successful{job="hamesh", instance="lb2"}'
        values: 0 0 1x4
    alert_rule_test:
      - alertname: HameshReloadRejected
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: hamesh, instance: lb1, severity: warning }
            exp_annotations:
              summary: "lb1 rejected its last reload, and runs its previous configuration."
              description: "Run `hamesh reload` there for the error."

  - name: the disk of one member fails, and that of another is slow for a moment
    interval: 1m
    input_series:
      - series: 'hamesh_node_lagging{job="hamesh", instance="lb1", node="lb2"}'
        values: 1x4
      - series: 'hamesh_node_lagging{job="hamesh", instance="lb1", node="lb3"}'
        values: 0x4
      - series: 'hamesh_problems{job="hamesh", instance="lb1", node="lb2", code="disk_failed", severity="warning"}'
        values: 1x4
      - series: 'hamesh_problems{job="hamesh", instance="lb1", node="lb3", code="disk_slow", severity="warning"}'
        values: _ _ _ 1 1
    alert_rule_test:
      - alertname: HameshNodeLagging
        eval_time: 4m
        exp_alerts:
          - exp_labels: { job: hamesh, node: lb2, severity: warning }
            exp_annotations:
              summary: "The member lb2 does not follow the Raft log."
              description: "Run `hamesh status`."
      - alertname: HameshDiskProblem
        eval_time: 4m
        exp_alerts:
          - exp_labels: { job: hamesh, node: lb2, code: disk_failed, severity: warning }
            exp_annotations:
              summary: "The disk of lb2 has a problem: disk_failed."
              description: "Run `hamesh doctor` there."

  - name: a lasting problem makes the cluster unhealthy
    interval: 1m
    input_series:
      - series: 'hamesh_health{job="hamesh", instance="lb1"}'
        values: 0 1x16
      - series: 'hamesh_health{job="hamesh", instance="lb2"}'
        values: 0x17
    alert_rule_test:
      - alertname: HameshClusterUnhealthy
        eval_time: 15m
        exp_alerts: []
      - alertname: HameshClusterUnhealthy
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: hamesh, severity: warning }
            exp_annotations:
              summary: "The cluster has had problems for 15 minutes."
              description: "Run `hamesh status`."

  - name: real servers fail until the service is down
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x7
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb2", cluster_name="edge", cluster_id="a1"}'
        values: 1x7
      - series: 'hamesh_service_servers{job="hamesh", instance="lb1", service="http", state="down"}'
        values: 2x5 3 3
      - series: 'hamesh_service_servers{job="hamesh", instance="lb1", service="http", state="up"}'
        values: 1x5 0 0
      - series: 'hamesh_service_quorum{job="hamesh", instance="lb1", service="http"}'
        values: 1x5 0 0
      - series: 'hamesh_service_quorum{job="hamesh", instance="lb2", service="http"}'
        values: 0x7
    alert_rule_test:
      - alertname: HameshRealServersDown
        eval_time: 4m
        exp_alerts: []
      - alertname: HameshRealServersDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { job: hamesh, service: http, severity: warning }
            exp_annotations:
              summary: "Real servers of http are down: 2."
              description: "Run `hamesh service show http`."
      - alertname: HameshServiceDown
        eval_time: 5m
        exp_alerts: []
      - alertname: HameshServiceDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: edge, cluster_id: a1, service: http, severity: critical }
            exp_annotations:
              summary: "Too few real servers of http are up."
              description: "Run `hamesh service show http`."

  - name: two sites with the same names share a job, and one fails and then dies
    interval: 1m
    input_series:
      - series: 'up{job="hamesh", site="ams", instance="lb1"}'
        values: 1x23
      - series: 'hamesh_cluster_info{job="hamesh", site="ams", instance="lb1", cluster_name="hamesh", cluster_id="a1"}'
        values: 1x23
      - series: 'hamesh_quorum{job="hamesh", site="ams", instance="lb1"}'
        values: 1x6
      - series: 'hamesh_vip_gate_open{job="hamesh", site="ams", instance="lb1", vip="web"}'
        values: 1x6
      - series: 'hamesh_vip_external_master{job="hamesh", site="ams", instance="lb1", vip="web"}'
        values: 0x6
      - series: 'hamesh_service_quorum{job="hamesh", site="ams", instance="lb1", service="http"}'
        values: 1x6
      - series: 'hamesh_node_reachable{job="hamesh", site="ams", instance="lb1", node="lb2"}'
        values: 0x6
      - series: 'up{job="hamesh", site="fra", instance="lb1"}'
        values: 1x2 0x20
      - series: 'hamesh_cluster_info{job="hamesh", site="fra", instance="lb1", cluster_name="hamesh", cluster_id="b2"}'
        values: 1x2 stale
      - series: 'hamesh_quorum{job="hamesh", site="fra", instance="lb1"}'
        values: 0x2 stale
      - series: 'hamesh_vip_gate_open{job="hamesh", site="fra", instance="lb1", vip="web"}'
        values: 0x2 stale
      - series: 'hamesh_vip_external_master{job="hamesh", site="fra", instance="lb1", vip="web"}'
        values: 0x2 stale
      - series: 'hamesh_service_quorum{job="hamesh", site="fra", instance="lb1", service="http"}'
        values: 0x2 stale
      - series: 'hamesh_node_reachable{job="hamesh", site="fra", instance="lb1", node="lb2"}'
        values: 0x2 stale
    alert_rule_test:
      - alertname: HameshVipNotServed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, cluster_name: hamesh, cluster_id: b2, vip: web, severity: critical }
            exp_annotations:
              summary: "No node serves the VIP web."
              description: "Run `hamesh explain web`."
      - alertname: HameshNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, cluster_name: hamesh, cluster_id: b2, severity: critical }
            exp_annotations:
              summary: "No node of hamesh reaches a quorum."
              description: "Run `hamesh status`, and start or reconnect the missing voters."
      - alertname: HameshServiceDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, cluster_name: hamesh, cluster_id: b2, service: http, severity: critical }
            exp_annotations:
              summary: "Too few real servers of http are up."
              description: "Run `hamesh service show http`."
      - alertname: HameshNodeUnreachable
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: ams, node: lb2, severity: warning }
            exp_annotations:
              summary: "The member lb2 is unreachable."
              description: "Run `hamesh doctor`."
      - alertname: HameshClusterDown
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshClusterDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, cluster_name: hamesh, cluster_id: b2, severity: critical }
            exp_annotations:
              summary: "Prometheus cannot scrape any node of the cluster."
              description: "Test its VIPs from a client, and check the power and the network of its site."

  - name: a standby with a label of its own raises no page, also when it dies
    interval: 1m
    input_series:
      - series: 'up{job="hamesh", host="lb1", instance="lb1"}'
        values: 1x5
      - series: 'hamesh_cluster_info{job="hamesh", host="lb1", instance="lb1", cluster_name="edge", cluster_id="a1"}'
        values: 1x5
      - series: 'hamesh_quorum{job="hamesh", host="lb1", instance="lb1"}'
        values: 1x5
      - series: 'hamesh_vip_gate_open{job="hamesh", host="lb1", instance="lb1", vip="web"}'
        values: 1x5
      - series: 'hamesh_vip_external_master{job="hamesh", host="lb1", instance="lb1", vip="web"}'
        values: 0x5
      - series: 'up{job="hamesh", host="lb2", instance="lb2"}'
        values: 1x2 0x2
      - series: 'hamesh_cluster_info{job="hamesh", host="lb2", instance="lb2", cluster_name="edge", cluster_id="a1"}'
        values: 1x2 stale
      - series: 'hamesh_quorum{job="hamesh", host="lb2", instance="lb2"}'
        values: 0x2 stale
      - series: 'hamesh_vip_gate_open{job="hamesh", host="lb2", instance="lb2", vip="web"}'
        values: 0x2 stale
      - series: 'hamesh_vip_external_master{job="hamesh", host="lb2", instance="lb2", vip="web"}'
        values: 0x2 stale
    alert_rule_test:
      - alertname: HameshVipNotServed
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshNoQuorum
        eval_time: 2m
        exp_alerts: []
      - alertname: HameshClusterDown
        eval_time: 5m
        exp_alerts: []

  - name: clusters without a label of their own do not mask each other
    interval: 1m
    input_series:
      - series: 'up{job="hamesh", instance="lb1"}'
        values: 1x5
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb1", cluster_name="hamesh", cluster_id="a1"}'
        values: 1x5
      - series: 'hamesh_vip_gate_open{job="hamesh", instance="lb1", vip="web"}'
        values: 1x5
      - series: 'hamesh_vip_external_master{job="hamesh", instance="lb1", vip="web"}'
        values: 0x5
      - series: 'up{job="hamesh", instance="lb9"}'
        values: 1x2 0x2
      - series: 'hamesh_cluster_info{job="hamesh", instance="lb9", cluster_name="hamesh", cluster_id="b2"}'
        values: 1x2 stale
      - series: 'hamesh_vip_gate_open{job="hamesh", instance="lb9", vip="web"}'
        values: 0x2 stale
      - series: 'hamesh_vip_external_master{job="hamesh", instance="lb9", vip="web"}'
        values: 0x2 stale
    alert_rule_test:
      - alertname: HameshVipNotServed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: hamesh, cluster_id: b2, vip: web, severity: critical }
            exp_annotations:
              summary: "No node serves the VIP web."
              description: "Run `hamesh explain web`."
      - alertname: HameshClusterDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: hamesh, cluster_id: b2, severity: critical }
            exp_annotations:
              summary: "Prometheus cannot scrape any node of the cluster."
              description: "Test its VIPs from a client, and check the power and the network of its site."

  - name: a site that was never scraped is down, but a single new host is not
    interval: 1m
    input_series:
      - series: 'up{job="hamesh", site="ams", instance="lb1"}'
        values: 1x2
      - series: 'up{job="hamesh", site="ams", instance="lb2"}'
        values: 0x2
      - series: 'up{job="hamesh", site="fra", instance="lb1"}'
        values: 0x2
      - series: 'up{job="hamesh", site="fra", instance="lb2"}'
        values: 0x2
      - series: 'up{job="hamesh", site="ams", host="lb3", instance="lb3"}'
        values: 0x2
    alert_rule_test:
      - alertname: HameshClusterDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, site: fra, severity: critical }
            exp_annotations:
              summary: "Prometheus cannot scrape any node of the cluster."
              description: "Test its VIPs from a client, and check the power and the network of its site."

  - name: a target label cluster_name replaces the name in the metric
    interval: 1m
    input_series:
      - series: 'hamesh_cluster_info{job="hamesh", cluster_name="fra", instance="lb1", exported_cluster_name="hamesh", cluster_id="b2"}'
        values: 1x2
      - series: 'hamesh_quorum{job="hamesh", cluster_name="fra", instance="lb1"}'
        values: 0x2
    alert_rule_test:
      - alertname: HameshNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: hamesh, cluster_name: fra, cluster_id: b2, severity: critical }
            exp_annotations:
              summary: "No node of fra reaches a quorum."
              description: "Run `hamesh status`, and start or reconnect the missing voters."
