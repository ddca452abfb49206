{{- $plugin := printf "%s/plugins/%s" .Values.driver.kubeletDirectory .Values.driver.name }}
{{- $metricsPort := dig "metrics" "nodePort" 0 .Values.driver | int }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  labels: {{- include "weft.labels" (list . "node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "weft.labels" (list . "node") | nindent 6 }}
  # With FUSE, a node has to be drained before its pod is replaced.
  updateStrategy: {type: {{ ternary "RollingUpdate" "OnDelete" (eq .Values.driver.attach "kernel") }}}
  template:
    metadata:
      labels: {{- include "weft.labels" (list . "node") | nindent 8 }}
    spec:
      hostNetwork: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.driver.nodeSelector }}
      tolerations: {{ toJson .Values.driver.tolerations }}
      containers:
        - name: driver
          image: {{ include "weft.image" . }}
          args:
            - csi
            - --services=node
            - --node-name=$(NODE_NAME)
            - --node-address=$(NODE_IP)
            - {{ printf "--endpoint=%s/csi.sock" $plugin | quote }}
            - {{ printf "--state-dir=%s/volumes" $plugin | quote }}
            - {{ printf "--driver-name=%s" .Values.driver.name | quote }}
            - {{ printf "--attach=%s" .Values.driver.attach | quote }}
            {{- with .Values.driver.digests }}
            - {{ printf "--digests=%s" . | quote }}
            {{- end }}
            {{- range .Values.driver.from }}
            - {{ printf "--from=%s" . | quote }}
            {{- end }}
            {{- if $metricsPort }}
            - --metrics-listen=[$(POD_IP)]:{{ $metricsPort }}
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          {{- if $metricsPort }}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: metrics, containerPort: {{ $metricsPort }}}
          {{- end }}
          readinessProbe: {{- include "weft.readiness" (printf "%s/csi.sock" $plugin) | nindent 12 }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.driver.kubeletDirectory | quote }}, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
        - name: registrar
          image: {{ include "weft.sidecar" (list . "registrar") }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/csi.sock" $plugin | quote }}
          securityContext: {{- include "weft.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: kubelet, hostPath: {path: {{ .Values.driver.kubeletDirectory | quote }}, type: Directory}}
        - {name: plugin, hostPath: {path: {{ quote $plugin }}, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: {{ printf "%s/plugins_registry" .Values.driver.kubeletDirectory | quote }}, type: Directory}}
        - {name: devices, hostPath: {path: /dev}}
        - {name: modules, hostPath: {path: /lib/modules}}
