{{- $name := include "kvd.name" . }}
{{- $secret := include "kvd.tlsSecret" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if and .Values.tls.existingSecret $issuer }}
{{- fail "set only one of tls.existingSecret and tls.certManager.issuerRef" }}
{{- else if $issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{- toYaml $issuer | nindent 4 }}
  commonName: {{ $name }}
  uris:
    - "kvd://node/{{ $name }}-*"
  dnsNames:
    {{- $hosts := list "kvd" "localhost" (printf "*.%s" (include "kvd.peers" .)) }}
    {{- concat $hosts (include "kvd.sharedHosts" . | splitList ",") | uniq | toYaml | nindent 4 }}
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    size: 256
    encoding: PKCS8
{{- else if not .Values.tls.existingSecret }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $secret).data }}
{{- /* An upgrade that omits the tls values, or follows the Secret's deletion, would change the CA. */}}
{{- range lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "template" "spec" "volumes" list }}
{{- if eq .name "tls" }}
{{- if ne .secret.secretName $secret }}
{{- fail (printf "this upgrade would replace the CA, because the pods use the Secret %s; pass the tls values of the installation again, or use --reuse-values" .secret.secretName) }}
{{- else if not $data }}
{{- fail (printf "this upgrade would replace the CA, because the Secret %s is missing; restore it, or set tls.existingSecret" $secret) }}
{{- end }}
{{- end }}
{{- end }}
{{- if not $data }}
{{- $ca := genCAWithKey (printf "%s authority" $name) 36500 (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $ca.Cert) "tls.key" (b64enc $ca.Key) }}
{{- end }}
# The Secret outlives the release, as the volumes do. It is immutable, so that a tool that renders
# the chart without access to the cluster cannot replace the CA of a running cluster.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
immutable: true
data: {{- toYaml $data | nindent 2 }}
---
# The CA certificate without its key, for clients.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
immutable: true
data:
  ca.pem: {{ get $data "tls.crt" | b64dec | quote }}
{{- end }}
