{{/* `helm upgrade --reuse-values` ignores a newer values.yaml, so each new value needs its default in the template too. */}}

{{/* The labels of the nodes' pods. A release called multiraft has those of kubernetes.yaml, and can adopt its pods. */}}
{{- define "multiraft.selector" -}}
app.kubernetes.io/name: {{ .Release.Name | quote }}
{{- end }}

{{/*
The selector of the StatefulSet, which also has the peer protocol. A selector is immutable, so Kubernetes refuses a rolling update to
another protocol. That also stops `helm rollback` and tools that use `helm template`, which skip upgrade-checks.yaml.
*/}}
{{- define "multiraft.setSelector" -}}
{{ include "multiraft.selector" . }}
multiraft/peer-protocol: {{ index .Chart.Annotations "multiraft/peer-protocol" | quote }}
{{- end }}

{{/* The common labels. The argument lists the root context, and then labels that override them. */}}
{{- define "multiraft.labels" -}}
{{- $labels := dict }}
{{- range prepend (rest .) (first .).Values.commonLabels }}
{{- $labels = mergeOverwrite $labels (. | default dict) }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* The domain of the pods' host names. */}}
{{- define "multiraft.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "multiraft.clientHost" -}}
{{ .Release.Name }}-client.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The cluster id as a node reads it: the key in any case and with _ for -, and the value also as text or in a list. */}}
{{- define "multiraft.clusterId" -}}
{{- $id := 1 }}
{{- range $key, $value := fromToml .Values.settings }}
{{- if eq ($key | lower | replace "_" "-") "cluster-id" }}
{{- $id = regexFind "[1-9][0-9]*" (toString $value) | default "0" }}
{{- end }}
{{- end }}
{{- $id }}
{{- end }}

{{- define "multiraft.pod" -}}
automountServiceAccountToken: false
# The variables of a service such as multiraft-client would be taken for settings.
enableServiceLinks: false
{{- $security := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if ne (toString .Values.fsGroup) "none" }}
{{- $_ := set $security "fsGroup" (.Values.fsGroup | default 10001 | int) }}
{{- end }}
securityContext: {{ .Values.podSecurityContext | default dict | mergeOverwrite $security | toJson }}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 30 | int }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "multiraft.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy | default "IfNotPresent" }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "multiraft.backupVariables" -}}
- {name: MULTIRAFT_BACKUP_URL, value: {{ .Values.backup.url | quote }}}
- {name: MULTIRAFT_BACKUP_KEY_FILE, value: /backup/backup.key}
{{- if .Values.backup.instanceCredentials }}
- {name: MULTIRAFT_BACKUP_INSTANCE_CREDENTIALS, value: "true"}
{{- end }}
{{- /* envFrom would put backup.key into the environment too. */}}
{{- $names := list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" "AWS_SESSION_TOKEN" "AWS_REGION" "AWS_ENDPOINT" "AWS_ALLOW_HTTP" "AWS_CHECKSUM_ALGORITHM" "AWS_DISABLE_BULK_DELETE" }}
{{- range .Values.extraEnv }}
{{- $names = without $names .name }}
{{- end }}
{{- range $names }}
- name: {{ . }}
  valueFrom:
    secretKeyRef: {name: {{ $.Values.backup.secret | quote }}, key: {{ . }}, optional: true}
{{- end }}
{{- end }}

{{- define "multiraft.backupVolume" -}}
- name: backup
  secret:
    secretName: {{ .secret | quote }}
    defaultMode: 0440
    items: [{key: backup.key, path: backup.key}]
{{- end }}
