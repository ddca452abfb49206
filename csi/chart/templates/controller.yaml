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
            {{- if and (eq . "snapshotter") $.Values.driver.groupSnapshots }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
          securityContext: {{- include "weft.unprivileged" $ | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- with .Values.credentialSecret }}
        - {name: credential, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
