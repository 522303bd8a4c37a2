# The default values of the chart 0.2.0.
image: ""
imagePullSecrets: []
replicas: 3
maxSeats: 30
storage:
  size: 20Gi
  className: ""
resources:
  requests: {cpu: "1", memory: 2Gi}
nodeSelector: {}
tolerations: []
requireZones: false
minReadySeconds: 30
upgradeUnready: false
service:
  type: ClusterIP
  port: 8080
  annotations: {}
certificates:
  certManager: false
  extraHosts: []
  revocationLists: false
settings: ""
backup:
  url: ""
  secret: ""
  instanceCredentials: false
  verifySchedule: "17 3 * * *"
  verifyFlags: [--all, --max-age=1h]
  directory: ""
monitoring:
  enabled: false
  labels: {}
