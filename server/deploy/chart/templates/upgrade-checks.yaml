{{- /* The upgrades of a running release that can cost groups their quorum. */}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}

{{- /*
A pod of another peer protocol would reach no peer, so no value permits this upgrade. Pods can outlive their StatefulSet, as in a
takeover of the plain manifest.
*/}}
{{- $protocol := index .Chart.Annotations "multiraft/peer-protocol" }}
{{- $advice := printf "has another peer protocol than this chart's version %s, so a new pod would reach no old pod. Nothing has changed. Back up the cluster, stop all pods first, and repeat this command with the new image: see docs/operations/kubernetes.md#upgrade-to-another-peer-protocol" $protocol }}
{{- if and $live (ne (dig "spec" "selector" "matchLabels" "multiraft/peer-protocol" "" $live) $protocol) }}
{{- fail (printf "the StatefulSet %s %s" .Release.Name $advice) }}
{{- end }}
{{- range until (int .Values.replicas) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name (add1 .)) }}
{{- if and $pod (ne (dig "metadata" "labels" "multiraft/peer-protocol" "" $pod) $protocol) }}
{{- fail (printf "the pod %s %s" $pod.metadata.name $advice) }}
{{- end }}
{{- end }}

{{- if and $live (not .Values.upgradeUnready) }}

{{- /* All pods share one certificate. With another cluster's id in it, each old pod would fail at its next start. */}}
{{- if .Values.certificates.certManager }}
{{- $certificate := lookup "cert-manager.io/v1" "Certificate" .Release.Namespace (print .Release.Name "-peer") }}
{{- $id := include "multiraft.clusterId" . }}
{{- range dig "spec" "uris" list $certificate }}
{{- $liveId := (urlParse .).host }}
{{- if ne $liveId $id }}
{{- fail (printf "the cluster's id would change from %s to %s: the value settings is replaced as a whole, so keep `cluster-id = %s` in it" $liveId $id $liveId) }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
A rolling update goes from the last pod to the first, and waits only for the pods that it has passed. It therefore stops a ready pod
while an earlier one is not ready. Unready pods at the end, as after a wrong setting, are replaced before any ready pod stops.
The pods beyond `replicas` stop under any update strategy.
*/}}
{{- $isRolling := ne (dig "spec" "updateStrategy" "type" "" $live) "OnDelete" }}
{{- $unready := "" }}
{{- range $index := until (int $live.spec.replicas) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name (add1 $index)) }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
{{- $isReady = true }}
{{- end }}
{{- end }}
{{- $isRemoved := ge $index (int $.Values.replicas) }}
{{- if not $isReady }}
{{- $unready = printf "%s-%d" $.Release.Name (add1 $index) }}
{{- else if and $unready (or $isRolling $isRemoved) }}
{{- fail (printf "the pod %s is not ready, and stopping %s may cost groups their quorum: wait, follow docs/operations/kubernetes.md#a-rollout-is-stuck, or set upgradeUnready=true" $unready $pod.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
