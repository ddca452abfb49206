# How backup tools find and trust the sidecar for changed-block tracking.
{{- if .Values.driver.snapshotMetadata }}
{{- if not .Values.driver.snapshots }}
{{- fail "driver.snapshotMetadata needs driver.snapshots; set both" }}
{{- end }}
{{- $name := printf "%s-snapshot-metadata" .Release.Name }}
{{- $host := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $tls := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $tls }}
{{- $authority := genCA $name 3650 }}
{{- $issued := genSignedCert $name nil (list $host) 3650 $authority }}
{{- $tls = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
type: kubernetes.io/tls
data: {{ toJson $tls }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  selector: {{- include "weft.labels" (list . "controller") | nindent 4 }}
  ports:
    - {name: grpc, port: 6443, targetPort: snapshot-meta}
---
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ .Values.driver.name | quote }}
spec:
  address: {{ $host }}:6443
  audience: {{ $host }}
  caCert: {{ get $tls "ca.crt" }}
{{- end }}
