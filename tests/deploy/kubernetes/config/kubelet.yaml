apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication:
  x509: {clientCAFile: /run/node.pem}
clusterDNS: [198.18.0.1]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
# The node shares its machine, so it takes swap and a full disk as they are. No image could be pulled again.
failSwapOn: false
oomScoreAdj: 0
evictionHard: {nodefs.available: 100Mi}
imageGCHighThresholdPercent: 100
