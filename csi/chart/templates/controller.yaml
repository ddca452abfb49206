{{- $metricsPort := dig "metrics" "controllerPort" 0 .Values.driver | int }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  labels: {{- include "weft.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: {{ .Values.driver.controllerReplicas }}
  selector:
    matchLabels: {{- include "weft.labels" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "weft.labels" (list . "controller") | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{ include "weft.nobody" . }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "weft.labels" (list . "controller") | nindent 14 }}
      containers:
        - name: driver
          image: {{ include "weft.image" . }}
          args:
            - csi
            - --services=controller
            - --endpoint=/csi/csi.sock
            - {{ printf "--driver-name=%s" .Values.driver.name | quote }}
            - {{ printf "--cluster=%s" (include "weft.cluster" .) | quote }}
            {{- if ne (.Values.driver.transport | default "tcp") "tcp" }}
            - {{ printf "--transport=%s" .Values.driver.transport | quote }}
            {{- end }}
            {{- if .Values.credentialSecret }}
            - --credential=/etc/weft/credential.pem
            {{- end }}
          {{- if $metricsPort }}
            - --metrics-listen=[$(POD_IP)]:{{ $metricsPort }}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: metrics, containerPort: {{ $metricsPort }}}
          {{- end }}
          readinessProbe: {{- include "weft.readiness" "/csi/csi.sock" | nindent 12 }}
          securityContext: {{- include "weft.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            {{- if .Values.credentialSecret }}
            - {name: credential, mountPath: /etc/weft, readOnly: true}
            {{- end }}
        {{- range concat (list "provisioner" "attacher" "resizer") (ternary (list "snapshotter") list .Values.driver.snapshots) }}
        - name: {{ . }}
          image: {{ include "weft.sidecar" (list $ .) }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            {{- if has . (list "provisioner" "attacher") }}
            - --default-fstype=ext4
            {{- end }}
            {{- if eq . "provisioner" }}
            # The claim's name and namespace, which become labels of the volume.
            - --extra-create-metadata
            {{- end }}
            {{- /* From 8.6 on the gate is open by default, and the sidecar would wait for objects that it may not list. */}}
            {{- if and (eq . "snapshotter") (or $.Values.driver.groupSnapshots (eq (include "weft.snapshotter" $ | fromJson).api "v1")) }}
            - --feature-gates=CSIVolumeGroupSnapshot={{ $.Values.driver.groupSnapshots | default false }}
            {{- end }}
          securityContext: {{- include "weft.unprivileged" $ | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
        {{- if .Values.driver.snapshotMetadata }}
        - name: snapshot-metadata
          image: {{ include "weft.sidecar" (list $ "snapshotMetadata") }}
          args:
            - --csi-address=/csi/csi.sock
            - --port=50051
            - --tls-cert=/etc/tls/tls.crt
            - --tls-key=/etc/tls/tls.key
          ports:
            - {name: snapshot-meta, containerPort: 50051}
          securityContext: {{- include "weft.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: snapshot-metadata-tls, mountPath: /etc/tls, readOnly: true}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- if .Values.driver.snapshotMetadata }}
        - {name: snapshot-metadata-tls, secret: {secretName: {{ .Release.Name }}-snapshot-metadata, defaultMode: 288}}
        {{- end }}
        {{- with .Values.credentialSecret }}
        - {name: credential, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
