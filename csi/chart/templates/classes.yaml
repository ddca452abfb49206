apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driver.name | quote }}
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- range $name, $class := .Values.storageClasses }}
{{- $class = $class | default dict }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ $class.default | default false | quote }}
provisioner: {{ $.Values.driver.name | quote }}
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" | quote }}
{{- /* The mode of a class cannot change, and earlier charts have ignored the value. */}}
{{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" $name }}
volumeBindingMode: {{ $existing.volumeBindingMode | default $class.volumeBindingMode | default "Immediate" | quote }}
allowVolumeExpansion: true
# The volume is thin, so the file system should return what it frees.
mountOptions: {{ $class.mountOptions | default (list "discard") | toJson }}
parameters: {{- include "weft.parameters" $class.parameters | indent 2 }}
{{- if ($.Values.kubevirt).storageProfiles }}
---
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata:
  name: {{ quote $name }}
spec:
  cloneStrategy: csi-clone
  claimPropertySets:
    - {accessModes: [ReadWriteMany], volumeMode: Block}
    - {accessModes: [ReadWriteOnce], volumeMode: Block}
    - {accessModes: [ReadWriteOnce], volumeMode: Filesystem}
{{- end }}
{{- end }}
{{- range $name, $class := .Values.volumeAttributesClasses }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: {{ quote $name }}
driverName: {{ $.Values.driver.name | quote }}
{{- if not ($class).parameters }}
{{- fail (printf "set volumeAttributesClasses.%s.parameters to at least one parameter, such as maxIops" $name) }}
{{- end }}
{{- /*
CSI forbids a driver to change what a request leaves out, so the class names every limit. A class cannot change, so an existing
class gets no further limit.
*/}}
{{- $parameters := deepCopy $class.parameters }}
{{- $existing := lookup "storage.k8s.io/v1" "VolumeAttributesClass" "" $name }}
{{- range $key, $default := dict "maxIops" "off" "maxBandwidth" "off" "burstMs" "100" "weight" "100" }}
{{- if and (not (hasKey $parameters $key)) (or (not $existing) (hasKey $existing.parameters $key)) }}
{{- $_ := set $parameters $key $default }}
{{- end }}
{{- end }}
parameters: {{- include "weft.parameters" $parameters | indent 2 }}
{{- end }}
{{- if .Values.driver.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Release.Name | quote }}
driver: {{ .Values.driver.name | quote }}
deletionPolicy: Delete
{{- end }}
{{- if .Values.driver.groupSnapshots }}
{{- if not .Values.driver.snapshots }}
{{- fail "driver.groupSnapshots needs driver.snapshots; set both" }}
{{- end }}
---
apiVersion: groupsnapshot.storage.k8s.io/{{ (include "weft.snapshotter" . | fromJson).api }}
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Release.Name | quote }}
driver: {{ .Values.driver.name | quote }}
deletionPolicy: Delete
{{- end }}
