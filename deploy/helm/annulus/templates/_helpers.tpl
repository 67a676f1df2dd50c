{{/* Kubernetes cannot create the pods of a StatefulSet whose name exceeds 52 characters. */}}
{{- define "annulus.name" -}}
{{- $name := contains "annulus" .Release.Name | ternary .Release.Name (print .Release.Name "-annulus") -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) -}}
{{- fail (printf "%s must start with a letter and have no dots and at most 52 characters; choose another release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "annulus.image" -}}
{{ required "set image.repository to where you pushed the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* Selects servers, data nodes, gateways and movers. */}}
{{- define "annulus.release" -}}
app.kubernetes.io/name: annulus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the servers. */}}
{{- define "annulus.selector" -}}
{{ include "annulus.release" . }}
app.kubernetes.io/component: server
{{- end }}

{{- define "annulus.chart" -}}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "annulus.labels" -}}
{{ include "annulus.selector" . }}
{{ include "annulus.chart" . }}
{{- end }}

{{/* Appends a ring or zone name to an object name. Takes a list of the two. */}}
{{- define "annulus.append" -}}
{{ join "-" . | lower | replace "_" "-" | replace "." "-" }}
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

{{/* An affinity that prefers different zones and hosts. Takes the pods' labels. */}}
{{- define "annulus.spread" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
    - weight: 100
      podAffinityTerm:
        topologyKey: {{ . }}
        labelSelector:
          matchLabels: {{- toYaml $ | nindent 12 }}
    {{- end }}
{{- end }}

{{/* An environment variable with a Secret's password. Takes a list of their names. */}}
{{- define "annulus.password" -}}
- name: {{ index . 0 }}
  valueFrom:
    secretKeyRef: {name: {{ index . 1 | quote }}, key: password}
{{- end }}

{{/* The URL of a ring's Redis servers, up to the host. Takes the ring's values. */}}
{{- define "annulus.redisUrl" -}}
redis{{ if .tlsSecretName }}s{{ end }}://:$(REDIS_PASSWORD)@
{{- end }}

{{/* Fails if two settings need one object. Takes a list of the owners so far, the object and the setting. */}}
{{- define "annulus.claimName" -}}
{{- $owners := index . 0 }}{{ $object := index . 1 }}{{ $setting := index . 2 -}}
{{- with get $owners $object -}}
{{- fail (printf "%s and %s both need %s; rename one ring" . $setting $object) -}}
{{- end -}}
{{- $_ := set $owners $object $setting -}}
{{- end }}
