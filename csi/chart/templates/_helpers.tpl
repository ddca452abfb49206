{{- define "weft.labels" -}}
app.kubernetes.io/name: weft
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "weft.image" -}}
{{ required "set image to where you have pushed the image of packaging/build-image" .Values.image | quote }}
{{- end }}

{{- define "weft.sidecar" -}}
{{- $sidecars := (first .).Values.sidecars -}}
{{- $images := dict "snapshotter" (include "weft.snapshotter" (first .) | fromJson).image -}}
{{- $images = merge $images $sidecars (dict "snapshotMetadata" "csi-snapshot-metadata:v1.1.0") -}}
{{ printf "%s/%s" (required "set sidecars.repository to where the CSI sidecar images are" $sidecars.repository) (get $images (last .)) | quote }}
{{- end }}

{{- define "weft.cluster" -}}
{{- if .Values.cluster -}}
{{ join "," .Values.cluster }}
{{- else if .Values.agent.enabled -}}
{{ .Release.Name }}-agents.{{ .Release.Namespace }}.svc:7420
{{- else -}}
{{ fail "set cluster to the control addresses of some agents, or enable agent" }}
{{- end -}}
{{- end }}

{{- define "weft.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "weft.parameters" -}}
{{- range $key, $value := . }}
{{ quote $key }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
{{- end }}
{{- end }}

{{- /* The timeout is above the six seconds for which the driver waits for the cluster. */}}
{{- define "weft.readiness" -}}
exec:
  command: [/usr/bin/weft, csi, --check, {{ printf "--endpoint=%s" . | quote }}]
periodSeconds: 15
timeoutSeconds: 10
{{- end }}

{{- /* The operator's values as JSON. `helm upgrade --reuse-values` leaves out those that an earlier chart lacked. */}}
{{- define "weft.operator" -}}
{{- $own := .Values.operator | default dict }}
{{- $enabled := and .Values.agent.enabled (dig "enabled" true $own) }}
{{- $forms := and $enabled (dig "formCluster" true $own) (empty .Values.cluster) (not (empty .Values.credentialSecret)) }}
{{- dict "enabled" $enabled "forms" $forms | toJson }}
{{- end }}

{{- /* A pod is Guaranteed only if each of its containers has limits that equal its requests. The figures are guessed. */}}
{{- define "weft.shareResources" -}}
{{- $limits := (.Values.agent.resources | default dict).limits | default dict }}
{{- $resources := dict "requests" (dict "cpu" "250m" "memory" "256Mi") }}
{{- if and $limits.cpu $limits.memory }}
{{- $fixed := dict "cpu" "500m" "memory" "1Gi" }}
{{- $resources = dict "requests" $fixed "limits" $fixed }}
{{- end }}
{{- .Values.agent.shareResources | default $resources | toJson }}
{{- end }}

{{- define "weft.nobody" -}}
{runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534, fsGroup: 65534, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- /* The snapshotter's image and the version of the group snapshot API that this image uses, as JSON. */}}
{{- define "weft.snapshotter" -}}
{{- $served := "" }}
{{- range list "v1beta1" "v1beta2" "v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "groupsnapshot.storage.k8s.io/%s" .) }}{{ $served = . }}{{ end }}
{{- end }}
{{- $fitting := get (dict "v1beta1" "v8.3.0" "v1beta2" "v8.5.0") $served | default "v8.6.0" }}
{{- $image := .Values.sidecars.snapshotter | default (printf "csi-snapshotter:%s" $fitting) }}
{{- $release := regexFind ":v[0-9]+\\.[0-9]+" $image | trimPrefix ":" | default $fitting }}
{{- $api := semverCompare "<8.4" $release | ternary "v1beta1" (semverCompare "<8.6" $release | ternary "v1beta2" "v1") }}
{{- dict "image" $image "api" $api "served" $served | toJson }}
{{- end }}
