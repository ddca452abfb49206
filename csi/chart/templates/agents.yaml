{{- if .Values.agent.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-agents
  labels: {{- include "weft.labels" (list . "agent") | nindent 4 }}
spec:
  selector: {{- include "weft.labels" (list . "agent") | nindent 4 }}
  ports:
    - {name: control, port: 7420}
    - {name: metrics, port: 9420}
    {{- if .Values.agent.api }}
    - {name: api, port: 8420}
    {{- end }}
  # Sessions and tasks live on one agent.
  sessionAffinity: ClientIP
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "weft.labels" (list . "agent") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "weft.labels" (list . "agent") | nindent 6 }}
  # Kubernetes does not know when the next agent can be stopped; `weft node ok-to-stop` does.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{- include "weft.labels" (list . "agent") | nindent 8 }}
    spec:
      hostNetwork: true
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 90
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.agent.nodeSelector }}
      tolerations: {{ toJson .Values.agent.tolerations }}
      initContainers:
        - name: setup
          image: {{ include "weft.image" . }}
          args:
            - setup
            - --no-start
            - --force
            - --config=/etc/weft/agent.toml
            - --name=$(NODE_NAME)
            - --address=$(NODE_IP)
            {{- range .Values.agent.drives }}
            - {{ printf "--drive=%s" . | quote }}
            {{- end }}
            # An agent has to start without a drive that has failed.
            - --allow-missing
            {{- if .Values.agent.api }}
            - --api
            {{- end }}
            {{- if .Values.agent.bootstrapSecret }}
            - --bootstrap-secret-file=/etc/weft-bootstrap/secret
            {{- end }}
            {{- if .Values.agent.clusterKeySecret }}
            - --key-file=/etc/weft-keys/keys
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          securityContext: {{- include "weft.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: configuration, mountPath: /etc/weft}
            {{- if .Values.agent.bootstrapSecret }}
            - {name: bootstrap, mountPath: /etc/weft-bootstrap, readOnly: true}
            {{- end }}
      containers:
        - name: agent
          image: {{ include "weft.image" . }}
          args: [agent, --config=/etc/weft/agent.toml]
          # For raw drives and io_uring.
          securityContext: {privileged: true}
          resources: {{ toJson .Values.agent.resources }}
          readinessProbe:
            httpGet: {path: /health, port: 9420}
          volumeMounts:
            - {name: configuration, mountPath: /etc/weft, readOnly: true}
            - {name: data, mountPath: /var/lib/weft}
            - {name: devices, mountPath: /dev}
            {{- if .Values.agent.bootstrapSecret }}
            - {name: bootstrap, mountPath: /etc/weft-bootstrap, readOnly: true}
            {{- end }}
            {{- if .Values.agent.clusterKeySecret }}
            - {name: keys, mountPath: /etc/weft-keys, readOnly: true}
            {{- end }}
      volumes:
        - {name: configuration, emptyDir: {}}
        - {name: data, hostPath: {path: {{ .Values.agent.dataDirectory | quote }}, type: DirectoryOrCreate}}
        - {name: devices, hostPath: {path: /dev}}
        {{- with .Values.agent.bootstrapSecret }}
        - {name: bootstrap, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
        {{- with .Values.agent.clusterKeySecret }}
        - {name: keys, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
{{- end }}
