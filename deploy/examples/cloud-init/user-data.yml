#cloud-config
runcmd:
  - |
    set -e
    (umask 077; touch /root/hamesh.secret)
    curl --fail --silent --show-error --retry 10 --retry-connrefused --cert /etc/ssl/private/host.pem \
      --output /root/hamesh.secret https://secrets.example.org/hamesh
    hamesh join --secret-file /root/hamesh.secret --peers 10.0.0.11,10.0.0.12 \
      --pair tie-breaker --vip 10.0.0.100/24 --track haproxy
