# The manual is docs/operations/kubernetes.md. NAME stands for the name of the release.
# The chart needs Helm 3.17 or newer.

# Required: the image that was built from server/deploy/Containerfile.
# Each build needs a new tag, because `helm upgrade` restarts no pod for an unchanged name.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []
# Labels for the chart's resources and pods. Volume claims do not get them, because their template cannot change.
commonLabels: {}

# The number of pods. Decommission a pod's node before you lower this number.
replicas: 3
# The seats that the peers' certificate names, and so the most replicas.
maxSeats: 30
# Pods may share a machine, for a trial. The loss of that machine can then lose all copies of a group.
shareMachines: false

# Kubernetes cannot change these two for an existing StatefulSet. Volumes grow by docs/operations/kubernetes.md#a-disk-is-full.
storage:
  size: 20Gi
  # Empty: the default storage class.
  className: ""

# The values from here to extraVolumeMounts apply to the nodes and to the CronJob of the backup.
# A node without a memory limit keeps within its request.
resources:
  requests: {cpu: "1", memory: 2Gi}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# An existing service account, such as one with a web identity for the bucket.
serviceAccountName: ""
# The group that owns the volumes. The word none leaves the choice to the platform, as OpenShift requires.
fsGroup: 10001
# Fields of the pods' securityContext. They override the chart's, which meet the restricted Pod Security Standard.
podSecurityContext: {}
# A stopping node waits 5 s for the client Service, and then transfers its leaderships and uploads its last changes.
terminationGracePeriodSeconds: 30
# Further entries of env, volumes and volumeMounts.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Further rules for the nodes' pods. The chart adds its own for machines and zones.
affinity: {}
topologySpreadConstraints: []
# A pod waits for a machine in a zone with the fewest pods. Otherwise the scheduler only prefers such a zone.
requireZones: false

# The pause between two pods of an upgrade, in which leadership returns. Kubernetes before 1.34 ignores it.
minReadySeconds: 30
# Permits `helm upgrade` to stop a pod while another is not ready, and to change the cluster's id.
# Groups may then lose their quorum.
upgradeUnready: false

# The Service NAME-client, which has the ready pods.
service:
  type: ClusterIP
  port: 8080
  loadBalancerSourceRanges: []
  annotations: {}

certificates:
  # cert-manager makes the Secrets NAME-api, NAME-peer and NAME-operator. Otherwise you supply the first two.
  certManager: false
  # Further host names and addresses for the API's certificate from cert-manager.
  extraHosts: []
  # The DNS domain of Kubernetes, for the full names in that certificate.
  clusterDomain: cluster.local
  # Your own issuers in place of the chart's two CAs, each as {name, kind, group}.
  # Their rules are in docs/operations/kubernetes.md#your-own-issuers.
  apiIssuer: {}
  peerIssuer: {}
  # Your own two Secrets also have a revocation list, as ca.crl.
  revocationLists: false

# The text of the nodes' TOML file; see docs/settings.md. The flags of the StatefulSet override it.
settings: ""

backup:
  # s3://BUCKET/PREFIX. Empty: no backup.
  url: ""
  # A Secret with backup.key, and any of AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN, AWS_REGION, AWS_ENDPOINT,
  # AWS_ALLOW_HTTP, AWS_CHECKSUM_ALGORITHM and AWS_DISABLE_BULK_DELETE. Other variables need extraEnv.
  secret: ""
  # The machine's role opens the bucket, instead of an access key.
  instanceCredentials: false
  # When `backup verify` runs.
  verifySchedule: "17 3 * * *"
  # Its flags. It checks each group's newest point. --all checks all points, with one request for each object in the bucket.
  verifyFlags: [--max-age=1h]
  # The directory id that it verifies, if the bucket has several. Give it with --set-string.
  directory: ""

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus operator.
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
