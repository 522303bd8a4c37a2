{{- /* The rules that the schema cannot state. */}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,44}$" .Release.Name) }}
{{- fail "the release's name begins those of its Services: write a letter, and up to 44 letters, digits and hyphens" }}
{{- end }}
{{- if gt (int .Values.replicas) (int .Values.maxSeats) }}
{{- fail "replicas exceeds maxSeats: raise that value first, and wait for the peers' new certificate" }}
{{- end }}
{{- if ne (empty .Values.backup.url) (empty .Values.backup.secret) }}
{{- fail "backup.url and backup.secret need each other" }}
{{- end }}
{{- with (fromToml .Values.settings).Error }}
{{- fail (print "settings is no TOML: " .) }}
{{- end }}
{{- with .Values.certificates }}
{{- if and .certManager .revocationLists }}
{{- fail "certificates.revocationLists needs your own Secrets: cert-manager writes no such lists" }}
{{- end }}
{{- if and .extraHosts (not .certManager) }}
{{- fail "certificates.extraHosts needs certificates.certManager: give your own certificate these names instead" }}
{{- end }}
{{- if and (or .apiIssuer .peerIssuer) (not .certManager) }}
{{- fail "certificates.apiIssuer and certificates.peerIssuer need certificates.certManager" }}
{{- end }}
{{- end }}
{{- range $value := list "podLabels" "commonLabels" }}
{{- range $label, $_ := include "multiraft.setSelector" $ | fromYaml }}
{{- if hasKey (get $.Values $value | default dict) $label }}
{{- fail (printf "%s cannot set %s: that label selects the nodes" $value $label) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $annotation, $_ := .Values.podAnnotations }}
{{- if has $annotation (list "checksum/settings" "multiraft/settings") }}
{{- fail (printf "podAnnotations cannot set %s: the chart takes it from the value settings" $annotation) }}
{{- end }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if regexMatch "^(SEAT|ZONE|MULTIRAFT_(CLUSTER_ID|BACKUP_(URL|KEY_FILE|INSTANCE_CREDENTIALS)))$" .name }}
{{- fail (printf "extraEnv cannot set %s: the chart takes it from the pod, or from the values settings and backup" .name) }}
{{- end }}
{{- end }}
