{{- $name := include "synapsedb.name" . -}}
{{- $labels := merge (include "synapsedb.labels" . | fromYaml) .Values.prometheus.labels -}}
{{- if .Values.prometheus.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "synapsedb.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      scheme: https
      tlsConfig:
        ca: {configMap: {name: {{ $name }}-cluster, key: ca.crt}}
      relabelings:
        # The certificates contain the pods' names, not their addresses.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: __address__
          replacement: ${1}.{{ include "synapsedb.domain" . }}:8080
        # The alerts and dashboards use these labels.
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: node}
        - {targetLabel: job, replacement: synapsedb}
{{- end }}
{{- if .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
