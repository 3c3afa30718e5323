# The Debian package, on the control node.
hamesh_package: hamesh.deb

# The template of /etc/hamesh/cluster.toml.
hamesh_cluster_template: cluster.toml

# The inventory group of all nodes of the cluster.
hamesh_group: hamesh

# director or witness. Used only when the node joins.
hamesh_role: director

# The node's failure domain, or empty for its subnet. Used only when the node joins.
hamesh_rack: ""

# Further options of `hamesh init` and `hamesh join`, such as [--address, 10.0.0.11].
hamesh_setup_options: []

# How two hosts survive the failure of either: tie-breaker, tie-breaker=ADDRESS, power-fencing or none.
# Required if the group has exactly two hosts, and ignored otherwise.
hamesh_pair: ""

# This host's options of `hamesh pair power-fencing`, such as [--agent, /usr/sbin/fence_ipmilan, --option, ip=10.0.9.12].
# Used only while power fencing is not in force.
hamesh_fencing_options: []

# admin.listen, such as 0.0.0.0:9746, or false for no listener. If empty, the setting is not changed.
hamesh_admin_listen: ""

# Whether to pass --force to `hamesh config apply`.
hamesh_force: false

# The time in seconds that the final health check waits for the cluster to settle.
hamesh_health_timeout: 60
