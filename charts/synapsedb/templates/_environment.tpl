{{/*
The environment of a pod. A joining node copies its source's SYNAPSEDB_*__* variables into its agent.toml, so these are
set even if they are empty. The number of replicas is absent, because scaling must not restart the other pods.
*/}}
{{- define "synapsedb.environment" -}}
{{- $backup := .Values.backup -}}
{{- $tls := .Values.tls -}}
{{- if and $tls.verifyServers (not $tls.required) -}}
{{- fail "tls.verifyServers needs tls.required: set both to false to accept unencrypted connections" -}}
{{- end -}}
{{- if and (ne .Values.restore.target "latest") (not .Values.restore.from) -}}
{{- fail "restore.target needs restore.from: without it, the cluster would be created empty" -}}
{{- end -}}
{{- $variables := dict
  "CHART_NAME" (include "synapsedb.name" .)
  "CHART_DOMAIN" (include "synapsedb.domain" .)
  "REPLACE_LOST_NODES" .Values.replaceLostNodes
  "ZONE_LABEL" (ternary .Values.zones.label "" .Values.zones.enabled)
  "RESTORE_FROM" .Values.restore.from
  "RESTORE_TARGET" .Values.restore.target
  "POSTGRES_PASSWORD_FILE" "/etc/synapsedb/password/password"
  "SYNAPSEDB_DATA" "/var/lib/synapsedb/data"
  "SYNAPSEDB_TLS__REQUIRED" $tls.required
  "SYNAPSEDB_ROUTER__SERVER_TLS" (ternary "verify-full" "prefer" $tls.verifyServers)
  "SYNAPSEDB_ROUTER__TLS_CERT_FILE" (ternary "" "/etc/synapsedb/tls/tls.crt" (empty $tls.existingSecret))
  "SYNAPSEDB_ROUTER__TLS_KEY_FILE" (ternary "" "/etc/synapsedb/tls/tls.key" (empty $tls.existingSecret))
  "SYNAPSEDB_BACKUP__STORE" ($backup.store | default "/var/lib/synapsedb/data/backups")
  "SYNAPSEDB_BACKUP__S3_ENDPOINT" $backup.endpoint
  "SYNAPSEDB_BACKUP__S3_REGION" $backup.region
  "SYNAPSEDB_BACKUP__EVERY_HOURS" (ternary 0 $backup.everyHours (empty $backup.store))
  "SYNAPSEDB_BACKUP__KEEP" $backup.keep
-}}
{{- if $backup.encryptionSecret -}}
{{- $_ := set $variables "SYNAPSEDB_BACKUP__KEY_FILE" "/etc/synapsedb/backup/key" -}}
{{- end -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: KUBERNETES_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
{{- range $name, $value := $variables }}
- {name: {{ $name }}, value: {{ $value | quote }}}
{{- end }}
{{- if or $backup.store .Values.restore.from }}
{{- $secret := required "backup.store and restore.from need backup.credentialsSecret" $backup.credentialsSecret }}
{{- range list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
- {name: {{ . }}, valueFrom: {secretKeyRef: {name: {{ $secret | quote }}, key: {{ . }}}}}
{{- end }}
{{- end }}
{{- end -}}
