{{- if .Values.agent.enabled }}
{{- $config := .Values.agent.config | default dict }}
{{- range $key, $instead := dict "name" "a node has its name in Kubernetes" "data_dir" "use agent.dataDirectory" }}
{{- if hasKey $config $key }}
{{- fail (printf "remove agent.config.%s: %s" $key $instead) }}
{{- end }}
{{- end }}
{{- if not (dig "control_listen" ":7420" $config | toString | hasSuffix ":7420") }}
{{- fail "agent.config.control_listen needs port 7420, at which the operator and the driver call the agents" }}
{{- end }}
{{- if and .Values.agent.rackLabel (hasKey $config "rack") }}
{{- fail "set either agent.rackLabel or agent.config.rack" }}
{{- end }}
{{- $generated := (include "weft.operator" . | fromJson).enabled | ternary (printf "%s-bootstrap" .Release.Name) "" }}
{{- $bootstrap := .Values.agent.bootstrapSecret | default $generated }}
{{- /* `helm upgrade --reuse-values` leaves out the values that an earlier chart lacked. */}}
{{- $servesShares := ne (toString .Values.agent.shares) "false" }}
{{- $readsRack := not (hasKey $config "rack") }}
{{- if $readsRack }}
{{- $global := printf "%s-%s-agent" .Release.Namespace .Release.Name }}
# A pod cannot be told the labels of its node, so it reads them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-agent
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-agent, namespace: {{ .Release.Namespace | quote }}}
---
{{- end }}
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
  # Kubernetes does not know when the next agent can be stopped, so the operator deletes outdated pods.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{- include "weft.labels" (list . "agent") | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: agent}
    spec:
      hostNetwork: true
      {{- if $readsRack }}
      serviceAccountName: {{ .Release.Name }}-agent
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 90
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.agent.nodeSelector }}
      tolerations: {{ toJson .Values.agent.tolerations }}
      initContainers:
        - name: setup
          image: {{ include "weft.image" . }}
          args:
            - kubernetes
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
            {{- if $bootstrap }}
            - --bootstrap-secret-file=/etc/weft-bootstrap/secret
            {{- end }}
            {{- if .Values.agent.rackLabel }}
            - {{ printf "--rack-label=%s" (toString .Values.agent.rackLabel) | quote }}
            {{- else if $readsRack }}
            - --zone-as-rack
            {{- end }}
            {{- with $config }}
            - {{ printf "--settings=%s" (toJson .) | quote }}
            {{- end }}
            {{- if .Values.agent.clusterKeySecret }}
            - --key-file=/etc/weft-keys/keys
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          securityContext: {{- include "weft.unprivileged" . | nindent 12 }}
          # The QoS class of a pod also depends on its init containers. The pod's total request does not grow.
          resources: {{ toJson .Values.agent.resources }}
          volumeMounts:
            - {name: configuration, mountPath: /etc/weft}
            {{- if $bootstrap }}
            - {name: bootstrap, mountPath: /etc/weft-bootstrap, readOnly: true}
            {{- end }}
      containers:
        # The operator takes the first container for the agent.
        - name: agent
          image: {{ include "weft.image" . }}
          args: [agent, --config=/etc/weft/agent.toml]
          env: {{ .Values.agent.env | default list | toJson }}
          # For raw drives and io_uring.
          securityContext: {privileged: true}
          resources: {{ toJson .Values.agent.resources }}
          readinessProbe:
            {{- if or (hasKey $config "metrics_listen") (hasKey $config "metrics_security") }}
            tcpSocket: {port: 7420}
            {{- else }}
            httpGet: {path: /health, port: 9420}
            {{- end }}
          volumeMounts:
            - {name: configuration, mountPath: /etc/weft, readOnly: true}
            - {name: data, mountPath: /var/lib/weft}
            - {name: devices, mountPath: /dev}
            {{- if $bootstrap }}
            - {name: bootstrap, mountPath: /etc/weft-bootstrap, readOnly: true}
            {{- end }}
            {{- if .Values.agent.clusterKeySecret }}
            - {name: keys, mountPath: /etc/weft-keys, readOnly: true}
            {{- end }}
            {{- range .Values.agent.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if $servesShares }}
        # It has no probe, since the pod of an agent that serves volumes has to stay ready.
        - name: shares
          image: {{ include "weft.image" . }}
          # The service creates its directory, which only root can enter.
          args: [share, serve, --config=/etc/weft/agent.toml, --state-dir=/var/lib/weft-share/state]
          securityContext: {privileged: true}
          resources: {{ include "weft.shareResources" . }}
          volumeMounts:
            - {name: configuration, mountPath: /etc/weft, readOnly: true}
            # The agent's socket is there.
            - {name: data, mountPath: /var/lib/weft, readOnly: true}
            # The next container removes the mounts and connections that a killed one has left.
            - {name: share-state, mountPath: /var/lib/weft-share, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: share-modules, mountPath: /lib/modules, readOnly: true}
        {{- end }}
      volumes:
        {{- range .Values.agent.volumes }}
        - {{ toJson . }}
        {{- end }}
        - {name: configuration, emptyDir: {}}
        - {name: data, hostPath: {path: {{ .Values.agent.dataDirectory | quote }}, type: DirectoryOrCreate}}
        - {name: devices, hostPath: {path: /dev}}
        {{- if $servesShares }}
        # Propagation needs a shared mount. The driver needs that of the kubelet's directory too.
        {{- $state := printf "%s/plugins/%s/shares" .Values.driver.kubeletDirectory .Values.driver.name }}
        - {name: share-state, hostPath: {path: {{ quote $state }}, type: DirectoryOrCreate}}
        - {name: share-modules, hostPath: {path: /lib/modules}}
        {{- end }}
        {{- with $bootstrap }}
        - {name: bootstrap, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
        {{- with .Values.agent.clusterKeySecret }}
        - {name: keys, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
{{- end }}
