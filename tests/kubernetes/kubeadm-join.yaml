# lab.sh fills in the variables.
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken: { apiServerEndpoint: "$api_vip:6443", token: $bootstrap_token, unsafeSkipCAVerification: true }
controlPlane: { certificateKey: "$certificate_key" }
patches: { directory: $work/patches }
skipPhases: [preflight]
