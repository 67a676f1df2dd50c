{{/* Kubernetes cannot create the pods of a StatefulSet whose name exceeds 52 characters. */}}
{{- define "annulus.name" -}}
{{- $name := contains "annulus" .Release.Name | ternary .Release.Name (print .Release.Name "-annulus") -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) -}}
{{- fail (printf "%s must start with a letter and have no dots and at most 52 characters; choose another release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "annulus.selector" -}}
app.kubernetes.io/name: annulus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: server
{{- end }}

{{- define "annulus.labels" -}}
{{ include "annulus.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Each pod's DNS name is POD.DOMAIN. */}}
{{- define "annulus.domain" -}}
{{ include "annulus.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "annulus.endpoints" -}}
{{- range $ordinal, $_ := .Values.serverIds -}}
{{ if $ordinal }},{{ end }}{{ include "annulus.name" $ }}-{{ $ordinal }}.{{ include "annulus.domain" $ }}:7001
{{- end -}}
{{- end }}
