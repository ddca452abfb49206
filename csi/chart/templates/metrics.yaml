{{- $mode := include "weft.operator" . | fromJson }}
{{- if and $mode.forms .Values.agent.serviceMonitor (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/ServiceMonitor") }}
{{- $secret := printf "%s-metrics" .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-agents
  labels: {{- include "weft.labels" (list . "agent") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "weft.labels" (list . "agent") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: 5s
      scheme: https
      # The operator keeps this Secret.
      authorization:
        credentials: {name: {{ $secret }}, key: token}
      tlsConfig:
        serverName: weft
        ca:
          secret: {name: {{ $secret }}, key: ca.crt}
      # The alerts select this job.
      relabelings:
        - {action: replace, targetLabel: job, replacement: weft}
{{- end }}
