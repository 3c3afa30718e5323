# hamesh needs no Kubernetes credentials, and keeps the VIP up while the API or etcd is down.
apiVersion: v1
kind: Pod
metadata:
  name: hamesh
  namespace: kube-system
  labels:
    app.kubernetes.io/name: hamesh
spec:
  hostNetwork: true
  priority: 2000001000
  priorityClassName: system-node-critical
  terminationGracePeriodSeconds: 30
  containers:
    - name: hamesh
      image: {image}
      imagePullPolicy: IfNotPresent
      # The options only apply to the first start.
      args: {arguments}
      resources:
        requests:
          cpu: 100m
          memory: 64Mi
      securityContext:
        capabilities:
          # The last two give the lease thread real-time priority, and lock the program in memory.
          add: [NET_ADMIN, NET_RAW, SYS_NICE, IPC_LOCK]
      volumeMounts:
        - {{ name: config, mountPath: /etc/hamesh }}
        - {{ name: data, mountPath: /var/lib/hamesh }}
        - {{ name: runtime, mountPath: /run/hamesh }}
  volumes:
    - {{ name: config, hostPath: {{ path: /etc/hamesh, type: DirectoryOrCreate }} }}
    - {{ name: data, hostPath: {{ path: /var/lib/hamesh, type: DirectoryOrCreate }} }}
    - {{ name: runtime, hostPath: {{ path: /run/hamesh, type: DirectoryOrCreate }} }}
