{{- /* The pods add further keys to both objects; see docker/kubernetes/objects.sh. */ -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "synapsedb.name" . }}-cluster
  labels: {{- include "synapsedb.labels" . | nindent 4 }}
  annotations:
    # It records that the cluster exists, so it must last as long as the volumes.
    helm.sh/resource-policy: keep
data:
  replicas: {{ .Values.replicas | quote }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "synapsedb.name" . }}-join
  labels: {{- include "synapsedb.labels" . | nindent 4 }}
