# The image from packaging/build-image, in a registry that the nodes reach. Required.
image: ""
imagePullSecrets: []

# Control addresses of some agents, such as 10.0.0.1:7420. Empty for the agents of this chart.
cluster: []
# A secret with the key credential.pem, for a secure cluster. The controller starts when it exists. The operator creates
# it for a cluster that it has formed. Empty for an open cluster.
credentialSecret: weft-credential

agent:
  # Off for a Weft cluster that runs outside Kubernetes.
  enabled: true
  # Agents run on the nodes with these labels.
  nodeSelector:
    weft.io/storage: "true"
  tolerations: []
  # The drives that each of them has. Add others with `weft drive add`.
  drives: []
  # A directory of the node, for the agent's identity and Raft log.
  dataDirectory: /var/lib/weft
  # Serve the console and the REST API on port 8420 of each node.
  api: false
  # A label that every storage node has, with its rack as the value. Empty for topology.kubernetes.io/zone, where a node has it.
  rackLabel: ""
  # Any keys of the agent's configuration, such as {engine: {cache_mib: 128}}. $(NODE_NAME) and $(NODE_IP) are replaced.
  config: {}
  # Further variables, volumes and mounts of the agent's container, as in a pod.
  env: []
  volumes: []
  volumeMounts: []
  # A secret with the key secret, which an agent requires until it is in a cluster. Empty for one that the operator
  # generates. Without the operator too, each agent makes its own, in /etc/weft/bootstrap-secret of its pod.
  bootstrapSecret: ""
  # A secret with the key keys, for encrypted volumes.
  clusterKeySecret: ""
  # Have the Prometheus operator scrape the agents, if it is installed and Weft's operator forms the cluster.
  serviceMonitor: true
  # The CPU request is the agent's weight against other pods: request a core for each data thread. A CPU limit throttles
  # the agent. See docs/operating/workloads.md.
  resources:
    requests: {cpu: "1", memory: 2Gi}
  # Serve ReadWriteMany file systems, from a second privileged container in each agent's pod.
  shares: true
  # That container's resources. Empty requests 250m and 256Mi. If the agent has limits for both CPU and memory, empty is
  # a request and a limit of 500m and 1Gi, so that a Guaranteed pod keeps its class.
  shareResources: {}

# It joins nodes, renews credentials, and makes drains and upgrades take turns. It runs only with agent.enabled.
operator:
  enabled: true
  # Form a secure cluster if there is none. It does not if `cluster` is set, or `credentialSecret` is empty.
  formCluster: true
  # The new cluster's name, by default that of the release, and its Raft voters: 1, 3 or 5.
  clusterName: ""
  voters: 3
  # Pools that the driver may use, besides `default` and those of storageClasses.
  pools: []
  nodeSelector: {}
  tolerations: []

driver:
  name: csi.weft.io
  kubeletDirectory: /var/lib/kubelet
  # kernel, or fuse for nodes without NVMe/TCP. With fuse, volumes fail when the node's driver pod ends.
  attach: kernel
  # tcp, or rdma if the agents have rdma_listen and the nodes the module nvme-rdma.
  transport: tcp
  # NVMe/TCP's checksums: all, header or none. Empty gives file systems all, and raw block claims header.
  digests: ""
  # For nodes whose kernel has no NVMe authentication: the networks from which the agents see them connect, if those are
  # not the nodes' own addresses, as behind a NAT.
  from: []
  controllerReplicas: 2
  nodeSelector: {}
  tolerations:
    - operator: Exists
  # Needs the VolumeSnapshot definitions and their controller in the cluster.
  snapshots: false
  # Also needs the VolumeGroupSnapshot definitions, and the feature gate CSIVolumeGroupSnapshot in that controller.
  groupSnapshots: false
  # Changed-block tracking for backup tools. Also needs the definition of SnapshotMetadataService, at v1beta1.
  snapshotMetadata: false
  # Ports for Prometheus metrics, or 0 for none. The node pods use the network of their node.
  metrics:
    controllerPort: 0
    nodePort: 0

sidecars:
  # Where the Kubernetes project's CSI sidecar images are, or your mirror of them. Required.
  repository: ""
  # From provisioner v6 and resizer v2 on, VolumeAttributesClasses work wherever Kubernetes serves them as
  # storage.k8s.io/v1. Do not set their feature gate: the sidecars then no longer check for that.
  provisioner: csi-provisioner:v6.1.1
  attacher: csi-attacher:v4.10.0
  resizer: csi-resizer:v2.1.0
  # Empty for the release that fits the cluster's VolumeGroupSnapshot API: v8.3.0, v8.5.0, or else v8.6.0. With another
  # release than the cluster's snapshot controller, a group snapshot may get no members.
  snapshotter: ""
  snapshotMetadata: csi-snapshot-metadata:v1.1.0
  registrar: csi-node-driver-registrar:v2.15.0

# By name. The manual lists the parameters.
storageClasses:
  weft:
    default: false
    reclaimPolicy: Delete
    parameters: {}
    # Also mountOptions, by default [discard], and volumeBindingMode, by default Immediate.

kubevirt:
  # A StorageProfile for each of storageClasses, which tells KubeVirt's importer to use shared block volumes and Weft's
  # clones. Needs the importer's definitions.
  storageProfiles: false

# By name, each with its parameters, such as gold: {parameters: {maxIops: 20000}}. Needs Kubernetes 1.34. A limit that a
# class leaves out is lifted when a claim gets that class.
volumeAttributesClasses: {}
