apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  clusterIP: None
  # A seat that waits or heals is not ready, but its peers must find it.
  publishNotReadyAddresses: true
  selector:
    {{- include "multiraft.selector" . | nindent 4 }}
  ports:
    - {name: api, port: 8080}
    - {name: metrics, port: 8081}
    - {name: raft, port: 5000}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels: {{ include "multiraft.labels" (list $) }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "multiraft.selector" . | nindent 4 }}
  ports:
    - {name: api, port: {{ .Values.service.port }}, targetPort: api}
