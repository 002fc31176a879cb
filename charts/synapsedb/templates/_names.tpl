{{/* The prefix of all objects. It is part of the nodes' addresses, so it must never change for a release. */}}
{{- define "synapsedb.name" -}}
{{- $name := ternary .Release.Name (printf "%s-synapsedb" .Release.Name) (contains "synapsedb" .Release.Name) -}}
{{- if or (gt (len $name) 52) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- fail (printf "invalid name %q: choose a release name that starts with a letter, has no period and is at most 42 characters long" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The DNS domain of the pods. */}}
{{- define "synapsedb.domain" -}}
{{ include "synapsedb.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "synapsedb.image" -}}
{{- $repository := required "set image.repository to the repository of your node image; see docs/kubernetes.md" .Values.image.repository -}}
{{- if regexMatch "[:@][^/]*$" $repository -}}
{{- fail (printf "invalid image.repository %q: specify the tag or digest in image.tag" $repository) -}}
{{- end -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{ $repository }}{{ ternary "@" ":" (hasPrefix "sha256:" $tag) }}{{ $tag }}
{{- end -}}

{{- define "synapsedb.passwordSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-password" (include "synapsedb.name" .)) }}
{{- end -}}

{{- define "synapsedb.selector" -}}
app.kubernetes.io/name: synapsedb
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "synapsedb.labels" -}}
{{ include "synapsedb.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end -}}
