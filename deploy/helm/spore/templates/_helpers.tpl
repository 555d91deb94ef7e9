{{- define "spore.image" -}}
{{ required "set `image` to an image that you built with deploy/spot/Dockerfile" .Values.image | quote }}
{{- end }}

{{- define "spore.joinSecret" -}}
{{ .Values.holders.tokenSecret | default (printf "%s-join" .Release.Name) }}
{{- end }}

{{- define "spore.holderLabels" -}}
app.kubernetes.io/name: spore
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: holder
{{- end }}

{{/* Together with spore.container, this meets the restricted Pod Security Standard. */}}
{{- define "spore.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false # a Service named spore would set SPORE_PORT
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ int64 .Values.user }}
  runAsGroup: {{ int64 .Values.user }}
  fsGroup: {{ int64 .Values.user }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "spore.container" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
{{- end }}

{{/* A value as text. Helm reads every number as a float, and would print 1000000 as 1e+06. */}}
{{- define "spore.text" -}}
{{ if and (kindIs "float64" .) (eq (ceil .) (floor .)) }}{{ printf "%.0f" . }}{{ else if not (kindIs "invalid" .) }}{{ . }}{{ end }}
{{- end }}

{{/*
A template cannot tell 1.0 from 1 (https://github.com/helm/helm/issues/8978), and trainers read one as "all" and the
other as a count. An unquoted 1 is common and right, so this only warns.
*/}}
{{- define "spore.warnOfUnquoted" -}}
{{- range $key, $value := .values }}
{{- if and (kindIs "float64" $value) (eq (toString $value) "1") }}
WARNING: {{ $.path }}[{{ $key }}] is passed as 1. If you wrote 1.0, put it in quotes.
{{- end }}
{{- end }}
{{- end }}

{{/* Python's getpass.getuser() needs USER if the image's /etc/passwd lacks the pod's user. */}}
{{- define "spore.env" -}}
- {name: SPORE_DIR, value: /var/lib/spore/node}
- name: SPORE_NODE
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- range $name, $value := merge (dict) (. | default dict) (dict "HOME" "/tmp" "USER" "spore") }}
- {name: {{ quote $name }}, value: {{ include "spore.text" $value | quote }}}
{{- end }}
{{- end }}
