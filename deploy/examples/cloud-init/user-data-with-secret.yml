#cloud-config
# Whoever can read this user-data can join the cluster as a director. With a metadata service, that
# includes every local user and container of these hosts. See README.md.
write_files:
  - path: /root/hamesh.secret
    permissions: "0600"
    # hamesh refuses this placeholder, because it is too short.
    content: |
      @SECRET@

runcmd:
  - >-
    hamesh join --secret-file /root/hamesh.secret --peers 10.0.0.11,10.0.0.12
    --pair tie-breaker --vip 10.0.0.100/24 --track haproxy
