{{- if .Values.certificates.certManager }}
{{- $name := .Release.Name }}
{{- $hosts := list (include "multiraft.clientHost" .) (print "*." (include "multiraft.domain" .)) }}
{{- range $hosts }}
{{- $hosts = append $hosts (print . "." ($.Values.certificates.clusterDomain | default "cluster.local")) }}
{{- end }}
{{- $hosts = append $hosts "localhost" }}
{{- $addresses := list "127.0.0.1" }}
{{- range .Values.certificates.extraHosts }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $hosts = append $hosts . }}
{{- end }}
{{- end }}
{{- $issuers := dict "ca" .Values.certificates.apiIssuer "peer-ca" .Values.certificates.peerIssuer }}
{{- $authorities := list }}
{{- range $authority, $issuer := $issuers }}
{{- if not $issuer }}
{{- $authorities = append $authorities $authority }}
{{- $_ := set $issuers $authority (dict "name" (print $name "-" $authority)) }}
{{- end }}
{{- end }}
{{- if $authorities }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  selfSigned: {}
{{- end }}
{{- range $authorities }}
---
# The defaults are 90 days and a new key, after which pods with old and new files would refuse each other.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{ include "multiraft.labels" (list $) }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  secretName: {{ $name }}-{{ . }}
  commonName: {{ $name }}-{{ . }}
  isCA: true
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  usages: [cert sign, crl sign]
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  ca: {secretName: {{ $name }}-{{ . }}}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-api
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  secretName: {{ $name }}-api
  commonName: {{ $name }}-api
  dnsNames: {{ toJson $hosts }}
  ipAddresses: {{ toJson $addresses }}
  {{- include "multiraft.leaf" . | nindent 2 }}
  usages: [digital signature, server auth]
  issuerRef: {{ get $issuers "ca" | toJson }}
---
# A pod template cannot mount a Secret for each pod, so one certificate names all seats.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-peer
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  secretName: {{ $name }}-peer
  commonName: {{ $name }}-peer
  uris:
    {{- range until (int .Values.maxSeats) }}
    - multiraft://{{ include "multiraft.clusterId" $ }}/seat/{{ add1 . }}
    {{- end }}
  {{- include "multiraft.leaf" . | nindent 2 }}
  usages: [digital signature, server auth, client auth]
  issuerRef: {{ get $issuers "peer-ca" | toJson }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-operator
  labels: {{ include "multiraft.labels" (list $) }}
spec:
  secretName: {{ $name }}-operator
  commonName: multiraft-operator
  {{- include "multiraft.leaf" . | nindent 2 }}
  usages: [digital signature, client auth]
  issuerRef: {{ get $issuers "ca" | toJson }}
{{- end }}

{{- /* The renewal comes well before the alert of an expiring certificate. */}}
{{- define "multiraft.leaf" -}}
duration: 2160h
renewBefore: 1080h
privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
