# lab.sh fills in the variables.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{ token: $bootstrap_token }]
certificateKey: "$certificate_key"
patches: { directory: $work/patches }
# The preflight checks examine the host, and may load kernel modules. kube-proxy runs as a process.
skipPhases: [preflight, addon]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v$kubernetes_version
controlPlaneEndpoint: $api_vip:6443
apiServer: { certSANs: ["$api_vip6"] }
imageRepository: localhost/kubernetes
etcd: { local: { imageTag: $etcd_version } }
controllerManager:
  extraArgs: [{ name: flex-volume-plugin-dir, value: /var/lib/volume-plugins }]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
protectKernelDefaults: true
# A join waits for the mirror pod of etcd, which appears at the kubelet's next sync.
syncFrequency: 10s
volumePluginDir: /var/lib/volume-plugins
# The machines have no cgroup controllers, and share the host's memory and disk.
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 1Mi }
resolvConf: /etc/resolv.conf
