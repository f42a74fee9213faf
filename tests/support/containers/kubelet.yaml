# The Kubernetes node of private-engines.sh.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/pods/containerd.sock
clusterDNS: [192.0.2.30]
clusterDomain: cluster.local
resolvConf: ""

# Only the tests can reach this network namespace.
authentication:
  anonymous: {enabled: true}
  webhook: {enabled: false}
authorization: {mode: AlwaysAllow}

# The machine has other work, so the kubelet must not manage its resources.
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: 100Mi}
failSwapOn: false
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
oomScoreAdj: 0
protectKernelDefaults: true
