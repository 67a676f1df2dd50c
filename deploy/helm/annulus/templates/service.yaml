apiVersion: v1
kind: Service
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A server is ready only after an election, for which it must resolve its peers.
  publishNotReadyAddresses: true
  selector: {{- include "annulus.selector" . | nindent 4 }}
  ports:
    - {name: api, port: 7001, targetPort: api}
    - {name: metrics, port: 9001, targetPort: metrics}
