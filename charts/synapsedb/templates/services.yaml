{{- $name := include "synapsedb.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "synapsedb.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The agents must reach each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "synapsedb.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8080}
{{- range list "write" "read" }}
---
# Every pod runs a router, so a failover does not change the Service's endpoints.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "synapsedb.labels" $ | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector: {{- include "synapsedb.selector" $ | nindent 4 }}
  ports:
    - {name: postgresql, port: {{ $.Values.service.port }}, targetPort: {{ . }}}
{{- end }}
