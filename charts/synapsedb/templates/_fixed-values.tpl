{{/*
Annotations that record the values which an upgrade cannot change. The API server rejects other volume claim templates,
but only after Helm has updated the ConfigMap, in which a lower number of replicas starts the removal of nodes.
*/}}
{{- define "synapsedb.fixedValues" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "synapsedb.name" .) -}}
{{- $values := dict "storage.size" .Values.storage.size "storage.className" .Values.storage.className "clusterDomain" .Values.clusterDomain -}}
{{- range $name, $value := $values -}}
{{- $key := printf "synapsedb/%s" $name -}}
{{- $previous := dig "metadata" "annotations" $key $value $installed -}}
{{- if ne $previous $value -}}
{{- fail (printf "cannot change %s from %q to %q; nothing was changed. Keep the previous value, or see docs/kubernetes.md#fixed-values" $name $previous $value) -}}
{{- end -}}
{{ $key }}: {{ quote $value }}
{{ end -}}
{{- end -}}
