{{- /* Fewer than three servers cannot keep a quorum through any eviction. */}}
{{- if ge (len .Values.serverIds) 3 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "annulus.selector" . | nindent 6 }}
{{- end }}
