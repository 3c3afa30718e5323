# Two stand-ins for an ingress controller. Each responds with the name of its node.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: host-network }
spec:
  selector: { matchLabels: { app: host-network } }
  template:
    metadata: { labels: { app: host-network } }
    spec:
      hostNetwork: true
      tolerations: [{ key: node-role.kubernetes.io/control-plane }]
      terminationGracePeriodSeconds: 0
      containers:
        - name: ingress
          image: localhost/base:1
          command: [busybox, sh, -c, "echo $(NODE) >/index.html; echo ok >/healthz; exec busybox httpd -f"]
          env: [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: pod-network }
spec:
  selector: { matchLabels: { app: pod-network } }
  template:
    metadata: { labels: { app: pod-network } }
    spec:
      tolerations: [{ key: node-role.kubernetes.io/control-plane }]
      containers:
        - name: httpd
          image: localhost/base:1
          command: [busybox, sh, -c, "echo $(NODE) >/index.html; exec busybox httpd -f"]
          env: [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
---
apiVersion: v1
kind: Service
metadata: { name: node-port }
spec:
  type: NodePort
  externalTrafficPolicy: Local
  selector: { app: pod-network }
  ports: [{ port: 80, nodePort: 30080 }]
