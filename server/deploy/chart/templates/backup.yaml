{{- if .Values.backup.url -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-verify
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  schedule: {{ .Values.backup.verifySchedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # The pod lacks the nodes' label, so no Service or disruption budget counts it.
      template:
        metadata:
          labels: {{ include "multiraft.labels" (list $ .Values.podLabels) }}
          annotations: {{ .Values.podAnnotations | default dict | toJson }}
        spec:
          {{- include "multiraft.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: verify
              {{- include "multiraft.container" . | nindent 14 }}
              env:
                {{- include "multiraft.backupVariables" . | nindent 16 }}
                {{- with .Values.extraEnv }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              args:
                - backup
                - verify
                {{- range .Values.backup.verifyFlags }}
                - {{ . | quote }}
                {{- end }}
                {{- with .Values.backup.directory }}
                - --directory={{ . }}
                {{- end }}
              resources: {{ toJson .Values.resources }}
              volumeMounts:
                - {name: backup, mountPath: /backup, readOnly: true}
                - {name: scratch, mountPath: /tmp}
                {{- with .Values.extraVolumeMounts }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
          volumes:
            {{- include "multiraft.backupVolume" .Values.backup | nindent 12 }}
            - {name: scratch, emptyDir: {}}
            {{- with .Values.extraVolumes }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
{{- end }}
