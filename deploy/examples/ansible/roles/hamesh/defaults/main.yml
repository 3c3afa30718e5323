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
