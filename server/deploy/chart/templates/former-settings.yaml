{{- /* Pods of the charts up to 0.3.0 mount this ConfigMap. It keeps its text while such a pod exists, so that the pod can restart. */}}
{{- $settings := .Values.settings }}
{{- range include "multiraft.livePods" . | fromJsonArray }}
{{- if and . (not (hasKey (dig "metadata" "annotations" dict .) "multiraft/settings")) }}
{{- $settings = lookup "v1" "ConfigMap" $.Release.Namespace $.Release.Name | dig "data" "multiraft.toml" $settings }}
{{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "multiraft.labels" (list $) }}
data:
  multiraft.toml: {{ toJson $settings }}
