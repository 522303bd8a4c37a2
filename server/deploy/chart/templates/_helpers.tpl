{{/* The labels of the nodes' pods. A release called multiraft has those of kubernetes.yaml, and can adopt its pods. */}}
{{- define "multiraft.selector" -}}
app.kubernetes.io/name: {{ .Release.Name | quote }}
{{- end }}

{{/* The domain of the pods' host names. */}}
{{- define "multiraft.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "multiraft.clientHost" -}}
{{ .Release.Name }}-client.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "multiraft.pod" -}}
automountServiceAccountToken: false
# The variables of a service such as multiraft-client would be taken for settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "multiraft.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "multiraft.backupVariables" -}}
- {name: MULTIRAFT_BACKUP_URL, value: {{ .url | quote }}}
- {name: MULTIRAFT_BACKUP_KEY_FILE, value: /backup/backup.key}
{{- if .instanceCredentials }}
- {name: MULTIRAFT_BACKUP_INSTANCE_CREDENTIALS, value: "true"}
{{- end }}
{{- range list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" "AWS_REGION" "AWS_ENDPOINT" "AWS_ALLOW_HTTP" "AWS_CHECKSUM_ALGORITHM" "AWS_DISABLE_BULK_DELETE" }}
- name: {{ . }}
  valueFrom:
    secretKeyRef: {name: {{ $.secret | quote }}, key: {{ . }}, optional: true}
{{- end }}
{{- end }}

{{- define "multiraft.backupVolume" -}}
- name: backup
  secret:
    secretName: {{ .secret | quote }}
    defaultMode: 0440
    items: [{key: backup.key, path: backup.key}]
{{- end }}
