# The alerts about certificates and refused peers.
rule_files: [../weft.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="cluster_open", severity="warning", subject="s"}', values: '1x70' }
    alert_rule_test:
      - { alertname: WeftClusterOpen, eval_time: 50m, exp_alerts: [] }
      - alertname: WeftClusterOpen
        eval_time: 65m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "any client that reaches node s can read and delete all data", runbook: "docs/operating/alerts.md#weftclusteropen" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="certificate_expiring", severity="warning", subject="s"}', values: '1x70' }
    alert_rule_test:
      - { alertname: WeftCertificateExpiring, eval_time: 50m, exp_alerts: [] }
      - alertname: WeftCertificateExpiring
        eval_time: 65m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the certificate of s expires soon", runbook: "docs/operating/alerts.md#weftcertificateexpiring" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="authority_exposed", severity="warning", subject="s"}', values: '1x70' }
    alert_rule_test:
      - { alertname: WeftAuthorityExposed, eval_time: 50m, exp_alerts: [] }
      - alertname: WeftAuthorityExposed
        eval_time: 65m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "a removed node may have the key of s", runbook: "docs/operating/alerts.md#weftauthorityexposed" }

  - interval: 1m
    input_series:
      - { series: 'weft_access_denied_total{instance="a", port="control", reason="revoked"}', values: '0+1x15 20+10x10' }
    alert_rule_test:
      - { alertname: WeftAccessDenied, eval_time: 15m, exp_alerts: [] }
      - alertname: WeftAccessDenied
        eval_time: 20m
        exp_alerts:
          - exp_labels: { port: control, severity: warning }
            exp_annotations: { summary: "agents keep refusing peers at the control port", runbook: "docs/operating/alerts.md#weftaccessdenied" }
