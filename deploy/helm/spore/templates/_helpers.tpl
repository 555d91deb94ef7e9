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
YAML turns 2.0 into 2, 010 into 8 and no into false before a template sees them, also in keys
(https://github.com/helm/helm/issues/8978). An unquoted 1 is common and right, so this only warns. The lines are
comments, because `helm template` prints the manifests without the notes.
*/}}
{{- define "spore.warnOfUnquoted" -}}
{{- range $key, $value := .values }}
{{- if and (kindIs "string" $key) (regexMatch "^(true|false|-?[0-9][0-9.e+-]*)$" (toString $key)) }}
# WARNING: {{ $.path }} has the key {{ quote $key }}. If you wrote something else, put it in quotes.
{{- end }}
{{- if not (or (kindIs "string" $value) (kindIs "int64" $value)) }}
# WARNING: {{ $.path }}[{{ $key }}] is passed as {{ include "spore.text" $value | quote }}. If you wrote something else, put it in quotes.
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a run's `name`, and its values as `run`. */}}
{{- define "spore.warnOfRun" -}}
{{- $words := kindIs "slice" .run.command | ternary .run.command (list .run.command) }}
{{- include "spore.warnOfUnquoted" (dict "path" "runs" "values" (dict .name "")) }}
{{- include "spore.warnOfUnquoted" (dict "path" (printf "runs.%s.command" .name) "values" $words) }}
{{- include "spore.warnOfUnquoted" (dict "path" (printf "runs.%s.env" .name) "values" .run.env) }}
{{- end }}

{{- define "spore.warnOfSidecar" -}}
{{- include "spore.warnOfUnquoted" (dict "path" "sidecar.env" "values" .Values.sidecar.env) }}
{{- end }}

{{- define "spore.warnOfHolders" -}}
{{- include "spore.warnOfUnquoted" (dict "path" "holders" "values" (pick .Values.holders "cluster")) }}
{{- include "spore.warnOfUnquoted" (dict "path" "holders.env" "values" .Values.holders.env) }}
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
