# The defaults of the Aspen chart. See docs/how-to/kubernetes.md.

# The name of the StatefulSet and the prefix of all other names. By default, it is derived from the release's name.
fullnameOverride: ""

# Build the image from deploy/docker/Dockerfile, and push it to a registry that your cluster can pull from.
image:
  repository: aspen
  # Quote a tag such as "1.10" or "0123", which YAML would read as another number.
  tag: latest
  # A digest (sha256:…) takes precedence over the tag.
  digest: ""
  # Kubernetes defaults to Always for the tag `latest`, and to IfNotPresent otherwise.
  pullPolicy: ""
imagePullSecrets: []

# The number of voters. Three tolerate one failure, and five tolerate two.
replicas: 3

# Required: a Secret with the keys `cookie` (the cluster secret) and `admin-token`.
existingSecret: ""

# How clients reach the admin routes: the HTTP API, /metrics and the dashboard.
#   https  With a token, over HTTPS.
#   http   With a token, over plain HTTP. Use this only if the network is private or encrypted.
#   local  Only through `kubectl exec`. There is no admin token and no metrics, and backup.enabled must be false.
adminAccess: https

# The certificate for `adminAccess: https`.
tls:
  # A Secret of the type kubernetes.io/tls. Its certificate must be valid for <name>.<namespace>.svc.
  # If this is empty, the chart generates a self-signed certificate that is valid for ten years.
  existingSecret: ""
  # The key in that Secret with which backups and Prometheus verify the certificate. Use ca.crt with cert-manager.
  # If this is empty, they use the public CAs.
  caKey: tls.crt
  # The name that backups and Prometheus expect in the certificate, if it isn't <name>.<namespace>.svc.
  # Pods must be able to reach the Service by this name.
  serverName: ""
  # Further host names for the generated certificate. `localhost` is for `kubectl port-forward`.
  extraNames: [localhost]

# Settings of the nodes, in the same structure as aspen.toml (docs/reference/configuration.md). For example:
#   settings:
#     replace_after_secs: 120
#     dns_server:
#       origins: [keys.example.com]
# The chart rejects secrets here, because they would appear in the StatefulSet. Use existingSecret or extraEnv.
settings:
  dns_server:
    # Sample queries for the per-zone metrics.
    query_log_every: 100

# Further environment variables, such as settings that come from a Secret, and further volumes.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}

# Each node's data directory. Kubernetes doesn't allow changing these values after the installation.
persistence:
  # A relay that anybody can reach needs 32Gi, because its packets alone may take three times pkarr.max_mib.
  size: 10Gi
  # An empty string selects the cluster's default class.
  storageClass: ""

# The Service for DNS, HTTP and HTTPS.
service:
  type: ClusterIP
  annotations: {}
  # A fixed address, for resolvers that forward to Aspen.
  clusterIP: ""
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: []

# A second Service, which publishes DNS outside the cluster without also publishing the admin routes.
dnsService:
  enabled: false
  type: LoadBalancer
  annotations: {}
  clusterIP: ""
  # `Local` preserves the clients' addresses, which ACLs and rate limits depend on.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: []

# A Service for a public pkarr relay (docs/tutorials/iroh.md). It publishes DNS on port 53 and HTTPS on port 443, without
# the admin routes. Those move to port 8081 inside the cluster, which has no TLS, so adminAccess must be http or local.
# The certificate comes from tls.existingSecret, or as settings.dns_server.https_config says.
publicService:
  enabled: false
  type: LoadBalancer
  annotations: {}
  clusterIP: ""
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: []

# A CronJob that writes backups to a volume of its own. The volume is kept when you uninstall the chart.
backup:
  enabled: true
  schedule: "0 3 * * *"
  # An empty string selects the time zone of the Kubernetes control plane.
  timeZone: ""
  # After a successful backup, delete the backups that are older than this.
  keepDays: 14
  # This must hold keepDays + 2 backups.
  size: 20Gi
  storageClass: ""
  # Use this PersistentVolumeClaim instead of creating one.
  existingClaim: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

# Scraping by the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A Secret whose key `token` is the output of `aspen token create prometheus --read cluster`.
  # The default name is <name>-prometheus.
  tokenSecret: ""
  interval: 15s
  # The labels by which your Prometheus selects ServiceMonitors.
  labels: {}

# Alerting rules for the Prometheus Operator: --set-file prometheusRule.rules=deploy/prometheus/alerts.yml
prometheusRule:
  rules: ""
  # The labels by which your Prometheus selects PrometheusRules.
  labels: {}

# Whether the pods must run on different Kubernetes nodes (required), or only should (preferred).
podAntiAffinity: required
nodeAffinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# How long a terminating pod keeps serving. Increase this if your load balancer checks its backends less often.
drainSeconds: 15
# The longest time that a terminating voter waits for a missing voter, if writes would stop without both of them.
# It must be enough for an empty pod to start, copy the data and be promoted.
quorumWaitSeconds: 300

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
