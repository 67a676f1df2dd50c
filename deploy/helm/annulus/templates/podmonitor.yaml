{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "annulus.release" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The alert rules tell clusters apart by job.
        - targetLabel: job
          replacement: annulus/{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
