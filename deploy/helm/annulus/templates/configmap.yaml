{{- $members := list }}
{{- range $ordinal, $endpoint := include "annulus.endpoints" . | splitList "," }}
{{- $members = append $members (printf "%d=%s" (index $.Values.serverIds $ordinal | int64) $endpoint) }}
{{- end }}
# One file per pod. IDs stay out of the pod template, so adding or replacing a server restarts no other.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" . | nindent 4 }}
data:
  {{- range $ordinal, $id := .Values.serverIds }}
  {{ include "annulus.name" $ }}-{{ $ordinal }}.toml: |
    server_id = {{ int64 $id }}
    initial_cluster = {{ join "," $members | quote }}
    {{- if dig "insecure_json" false ($.Values.config | default dict) }}
    insecure_json = true
    {{- end }}
    {{- /* toToml would write the numbers of a values file as floats. */}}
    {{- range $table, $settings := omit ($.Values.config | default dict) "insecure_json" }}
    [{{ $table }}]
    {{- range $key, $value := $settings }}
    {{ $key }} = {{ int64 $value }}
    {{- end }}
    {{- end }}
  {{- end }}
