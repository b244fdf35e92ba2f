# See docs/containers.md.

# Built from containers/Dockerfile and pushed to your registry. With GPUs, build the target `cuda`.
image: izar:cpu
imagePullSecrets: []

# The cluster's name in its certificates and backups (IZAR_CLUSTER when the secrets were created).
cluster: izar

model:
  # MODEL_PATH: a GGUF file or a Hugging Face folder below /models. Empty: the echo model, which has no weights.
  # It is imported again only if the path or the name changes, so give new weights a new path.
  path: ""
  # The volume at /models, such as {persistentVolumeClaim: {claimName: models}}. All three controllers mount it.
  volume: {}
  # The name that requests use. Empty: the file's name in lower case.
  name: ""
  # MAX_BATCH_SIZE: how many requests one replica runs at once. Empty: 32, or on GPUs up to 256.
  maxBatchSize: ""
  # More options for `izar models deploy`, such as "--quant int8". One that you remove keeps its last value.
  options: ""
  # Helm waits for the import, and fails if the model or its options are refused.
  wait: true

# There are always three controllers.
controller:
  # The Secret with the files of the folder `controllers`.
  secret: izar-controllers
  # More Secrets, whose files the configuration can name as "credential:FILE".
  extraSecrets: []
  # TOML that is appended to the configuration, such as [alerts] or [traces].
  # A collector without TLS needs `allow_http = true` in [traces].
  # A hosted provider and its proxy go here too, with their key and password in extraSecrets; see docs/engines.md.
  config: ""
  # The SHA-256 of the bearer token for /metrics. Empty: /metrics is off.
  metricsTokenSha256: ""
  # The origins at which a browser reaches each controller. Not needed if it uses the API's Service.
  consoleOrigins: []
  # Three fixed addresses for the controllers' Services. Empty: Kubernetes chooses them.
  clusterIPs: []
  # Seconds for Services to notice that a controller stops, and the longest wait for its requests after that.
  noticeSeconds: 5
  drainSeconds: 300
  # Holds the state, the audit trail and a copy of every model.
  storage: 100Gi
  storageClass: ""
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  # true: never two controllers on one node, so three nodes are needed. false: separate nodes if possible.
  # Set it for production, before the first installation: local volumes keep pods where they have started.
  separateNodes: false
  # For zones or racks, as in a pod. Without a labelSelector, a constraint counts the controllers:
  # [{topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}].
  topologySpreadConstraints: []
  # As in a pod. It applies in addition to separateNodes.
  affinity: {}
  # An existing PriorityClass. Empty: the cluster's default.
  priorityClassName: ""

agent:
  # Each runs one replica of the model, and needs a certificate (IZAR_AGENTS when the secrets were created).
  replicas: 2
  # The Secret with the files of the folder `agents`.
  secret: izar-agents
  # NVIDIA GPUs for each agent. The model runs on the first one, unless model.options has "--device cuda".
  gpus: 0
  # The RuntimeClass that gives pods their GPUs, such as nvidia. Empty: the node's default runtime.
  runtimeClassName: ""
  # TOML tables that are appended to the configuration, such as [labels] or [engine]; not [tls] or [spread].
  config: ""
  # More variables for the agent and its workers, as in a pod: [{name: NCCL_DEBUG, value: WARN}].
  env: []
  # Holds a copy of the models that it runs, so that a restart does not fetch them again.
  storage: 100Gi
  storageClass: ""
  # Izar plans within the memory limit. DeepSeek-V4.1-Flash on GPUs needs 240Gi to hold its n-gram tables; with less,
  # `izar models deploy` warns that the disk sets the speed.
  resources:
    requests: {cpu: "2", memory: 16Gi}
    limits: {memory: 16Gi}
  nodeSelector: {}
  tolerations: []
  # These four work as for controllers.
  separateNodes: false
  topologySpreadConstraints: []
  affinity: {}
  priorityClassName: ""

# The API, on port 8443.
service:
  type: ClusterIP
  # For NodePort and LoadBalancer. Local keeps the clients' addresses, which keys with --networks and the audit trail
  # need. Empty: Kubernetes' default, Cluster, with which controllers see the address of a node.
  externalTrafficPolicy: ""
  annotations: {}

backup:
  # s3://BUCKET/PREFIX. Empty: no backups.
  to: ""
  everySeconds: 3600
  keep: 48
  # For how many days the first backup of each day is kept too.
  keepDaily: 0
  # Store only what has changed. Every 24th backup is a full one.
  incremental: false
  # The Secret with AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and the other variables in docs/backup.md.
  secret: izar-backup
  # Arguments for `izar restore`, such as [s3://BUCKET/PREFIX/NAME.izarbak]. Only empty controllers are restored.
  restore: []
