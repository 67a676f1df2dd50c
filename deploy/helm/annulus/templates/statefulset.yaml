{{- if not (or .Values.tls.secretName .Values.insecure) }}
{{- fail "set tls.secretName, or insecure=true on a trusted network" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "annulus.name" . }}
  replicas: {{ len .Values.serverIds }}
  # An ordered start would wait forever: the first server cannot become ready alone.
  podManagementPolicy: Parallel
  {{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "annulus.name" .) }}
  updateStrategy:
    {{- if eq (.Values.updateStrategy | default "OnDelete") "RollingUpdate" }}
    type: RollingUpdate
    {{- else if eq (dig "spec" "updateStrategy" "type" "" $live) "RollingUpdate" }}
    # Server-side apply cannot remove the defaulted `rollingUpdate`, which OnDelete forbids.
    # This partition holds every pod back until deploy/helm/roll switches to OnDelete.
    type: RollingUpdate
    rollingUpdate: {partition: 1000}
    {{- else }}
    # A rolling update of parallel pods stops a healthy server while another is down.
    type: OnDelete
    rollingUpdate: null
    {{- end }}
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "annulus.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "annulus.selector" . | nindent 8 }}
      annotations:
        checksum/config: {{ toJson .Values.config | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with index $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "annulus.selector" . | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "annulus.selector" $ | nindent 20 }}
            {{- end }}
      containers:
        - name: server
          image: {{ include "annulus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --config=/etc/annulus/config/$(POD_NAME).toml
            - --advertise=$(POD_NAME).{{ include "annulus.domain" . }}:7001
            - --listen={{ .Values.listenAddress }}:7001
            - --metrics={{ .Values.listenAddress }}:9001
            - --data-dir=/var/lib/annulus/data
            {{- if .Values.tls.secretName }}
            - --tls-mode={{ .Values.tls.mode }}
            {{- end }}
            {{- if .Values.insecure }}
            - --insecure
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ANNULUS_LOG
              value: {{ .Values.log.filter | quote }}
            - name: ANNULUS_LOG_FORMAT
              value: {{ .Values.log.format }}
            # For commands run with kubectl exec.
            - name: ANNULUS_ENDPOINTS
              value: $(POD_NAME).{{ include "annulus.domain" . }}:7001
            {{- if .Values.tls.secretName }}
            - {name: ANNULUS_TLS_CA, value: /etc/annulus/tls/ca.crt}
            - {name: ANNULUS_TLS_CERT, value: /etc/annulus/tls/tls.crt}
            - {name: ANNULUS_TLS_KEY, value: /etc/annulus/tls/tls.key}
            {{- end }}
          ports:
            - {name: api, containerPort: 7001}
            - {name: metrics, containerPort: 9001}
          # HTTP, because the kubelet's gRPC probes cannot present a certificate.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/annulus}
            - {name: config, mountPath: /etc/annulus/config, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "annulus.name" . }}
        {{- with .Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
