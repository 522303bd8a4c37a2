{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "multiraft.labels" (list $ .Values.monitoring.labels) }}
spec:
  selector:
    matchLabels:
      {{- include "multiraft.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The alerts expect this job. A pod's name outlasts its address.
        - {action: replace, targetLabel: job, replacement: multiraft}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "multiraft.labels" (list $ .Values.monitoring.labels) }}
spec:
  {{- /* These runbooks use ssh, and have a section of the same name for pods. */}}
  {{- $runbooks := "recovery.md#(a-node-is-lost|a-disk-is-full|a-certificate-has-expired|a-group-has-no-quorum)" }}
  {{- regexReplaceAll $runbooks (.Files.Get "alerts.yml") "kubernetes.md#${1}" | trim | nindent 2 }}
    - name: multiraft-pods
      rules:
        # A pod without an address is no target, so MultiraftNodeDown misses it.
        - alert: MultiraftPodMissing
          expr: count by (job) (up{job="multiraft"}) < {{ .Values.replicas }}
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "Prometheus finds only {{ "{{ $value }}" }} of {{ .Values.replicas }} pods."
            runbook: docs/operations/kubernetes.md#a-node-is-lost
{{- end }}
