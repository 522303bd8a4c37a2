{{- $name := .Release.Name }}
{{- $domain := include "multiraft.domain" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "multiraft.selector" . | nindent 6 }}
---
# One set spans all zones. With a set for each zone, an upgrade would stop a pod in every zone at once.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  ordinals: {start: 1}
  # A node is not ready without its peers.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "multiraft.setSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "multiraft.labels" (list $ .Values.podLabels (include "multiraft.setSelector" . | fromYaml)) }}
      annotations:
        checksum/settings: {{ sha256sum .Values.settings | quote }}
        # Each revision has its own settings. A shared file would also stop the old pods at their next start, if it were wrong.
        multiraft/settings: {{ toJson .Values.settings }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "multiraft.pod" . | nindent 6 }}
      {{- $affinity := deepCopy (.Values.affinity | default dict) }}
      {{- if not .Values.shareMachines }}
      {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "multiraft.selector" . | fromYaml)) }}
      {{- $rules := append (dig "podAntiAffinity" $required list $affinity) $apart }}
      {{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $rules)) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        {{- if eq .topologyKey "topology.kubernetes.io/zone" }}
        {{- fail "topologySpreadConstraints cannot name the zone, which has the chart's own rule: see requireZones" }}
        {{- end }}
        - {{ toJson . }}
        {{- end }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ if .Values.requireZones }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
          labelSelector:
            matchLabels:
              {{- include "multiraft.selector" . | nindent 14 }}
      containers:
        - name: multiraft
          {{- include "multiraft.container" . | nindent 10 }}
          env:
            - name: SEAT
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- if not (dig "limits" "memory" "" (.Values.resources | default dict)) }}
            # Kubernetes first evicts the pods that exceed their requests. A pod without a request gets 0, which means no limit.
            - name: MULTIRAFT_MEMORY_LIMIT
              valueFrom:
                resourceFieldRef: {resource: requests.memory}
            {{- end }}
            {{- if .Values.backup.url }}
            {{- include "multiraft.backupVariables" . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          args:
            - serve
            - --config=/settings/multiraft.toml
            - --seat=$(SEAT)
            - --zone=$(ZONE)
            - --wait-for-cluster
            {{- range list 1 2 3 }}
            - --join={{ $name }}-{{ . }}.{{ $domain }}:5000
            {{- end }}
            - --join-any={{ $domain }}:5000
            - --default-group=none
            - --api-host=0.0.0.0
            - --api-port=8080
            - --raft-host=0.0.0.0
            - --raft-port=5000
            - --metrics-port=8081
            - --api-advertise={{ $name }}-$(SEAT).{{ $domain }}
            - --raft-advertise={{ $name }}-$(SEAT).{{ $domain }}
            - --cert-file=/certs/api/tls.crt
            - --key-file=/certs/api/tls.key
            - --trusted-ca-file=/certs/api/ca.crt
            - --peer-cert-file=/certs/peer/tls.crt
            - --peer-key-file=/certs/peer/tls.key
            - --peer-trusted-ca-file=/certs/peer/ca.crt
            {{- if .Values.certificates.revocationLists }}
            - --client-crl-file=/certs/api/ca.crl
            - --peer-crl-file=/certs/peer/ca.crl
            {{- end }}
            - --log-format=json
          ports:
            - {name: api, containerPort: 8080}
            - {name: metrics, containerPort: 8081}
            - {name: raft, containerPort: 5000}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
          # The client Service drops the pod before its clients connect anew.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          # A mount with subPath would get no renewed certificate.
          volumeMounts:
            - {name: data, mountPath: /var/lib/multiraft}
            - {name: settings, mountPath: /settings, readOnly: true}
            - {name: api, mountPath: /certs/api, readOnly: true}
            - {name: peer, mountPath: /certs/peer, readOnly: true}
            {{- if .Values.backup.url }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: settings
          downwardAPI:
            items:
              - path: multiraft.toml
                fieldRef: {fieldPath: "metadata.annotations['multiraft/settings']"}
        - name: api
          secret: {secretName: {{ $name }}-api, defaultMode: 0440}
        - name: peer
          secret: {secretName: {{ $name }}-peer, defaultMode: 0440}
        {{- if .Values.backup.url }}
        {{- include "multiraft.backupVolume" .Values.backup | nindent 8 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
