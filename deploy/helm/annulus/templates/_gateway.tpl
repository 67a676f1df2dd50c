{{/* The gateways of a Redis ring. Takes a list of the root context, the ring's name and its values. */}}
{{- define "annulus.gateway" -}}
{{- $root := index . 0 }}{{ $name := index . 1 }}{{ $ring := index . 2 }}
{{- $gateway := $ring.gateway | default dict }}
{{- if ne (empty $gateway.tlsSecretName) (empty $root.Values.tls.secretName) }}
{{- fail (printf "set both rings.%s.gateway.tlsSecretName and tls.secretName, or neither" $name) }}
{{- end }}
{{- if not (or $root.Values.insecureSecrets $ring.tlsSecretName) }}
{{- fail (printf "the gateways of ring %s would send the Redis password in plaintext: set rings.%s.tlsSecretName, or insecureSecrets=true" $name $name) }}
{{- end }}
{{- if not (or $root.Values.insecureSecrets $gateway.listenSecretName) }}
{{- fail (printf "applications would send their password to the gateways of ring %s in plaintext: set rings.%s.gateway.listenSecretName, or insecureSecrets=true" $name $name) }}
{{- end }}
{{- $service := include "annulus.append" (list (include "annulus.name" $root) $name "gateway") }}
{{- $selector := merge (dict "app.kubernetes.io/component" "gateway" "annulus/ring" $name) (include "annulus.release" $root | fromYaml) }}
{{- $labels := merge (include "annulus.chart" $root | fromYaml) $selector }}
{{- $metadata := dict "name" $service "namespace" $root.Release.Namespace "labels" $labels -}}
---
apiVersion: v1
kind: Service
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  selector: {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  # An unready gateway serves nothing, so it must not block the drain of a Kubernetes node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  replicas: {{ dig "replicas" 2 $gateway | int }}
  # A gateway stops only after its replacement is ready.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $selector | nindent 8 }}
      {{- with $gateway.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml $root.Values.podSecurityContext | nindent 8 }}
      {{- with $root.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with index $gateway $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity: {{- include "annulus.spread" $selector | nindent 8 }}
      containers:
        - name: gateway
          image: {{ include "annulus.image" $root | quote }}
          imagePullPolicy: {{ $root.Values.image.pullPolicy }}
          args:
            - redis
            - proxy
            - --ring={{ $name }}
            - --listen={{ $root.Values.listenAddress }}:6379
            - --metrics={{ $root.Values.listenAddress }}:9001
            - --cache-dir=/var/lib/annulus/snapshots
            {{- if $gateway.tlsSecretName }}
            - --server-ca=/etc/annulus/tls/ca.crt
            {{- end }}
            {{- if $gateway.listenSecretName }}
            - --listen-cert=/etc/annulus/listen/tls.crt
            - --listen-key=/etc/annulus/listen/tls.key
            {{- end }}
            {{- if $root.Values.insecure }}
            - --insecure
            {{- end }}
            {{- if $root.Values.insecureSecrets }}
            - --insecure-secrets
            {{- end }}
            {{- if not (dig "strictScripts" true $gateway) }}
            - --strict-scripts=false
            {{- end }}
            {{- if not (dig "strictMulti" true $gateway) }}
            - --strict-multi=false
            {{- end }}
            {{- if not (dig "strictRename" true $gateway) }}
            - --strict-rename=false
            {{- end }}
            {{- range $gateway.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: ANNULUS_LOG
              value: {{ $root.Values.log.filter | quote }}
            - name: ANNULUS_LOG_FORMAT
              value: {{ $root.Values.log.format }}
            - name: ANNULUS_ENDPOINTS
              value: {{ include "annulus.endpoints" $root | quote }}
            {{- if $gateway.tlsSecretName }}
            - {name: ANNULUS_TLS_CA, value: /etc/annulus/tls/ca.crt}
            - {name: ANNULUS_TLS_CERT, value: /etc/annulus/tls/tls.crt}
            - {name: ANNULUS_TLS_KEY, value: /etc/annulus/tls/tls.key}
            {{- end }}
            {{- include "annulus.password" (list "ANNULUS_REDIS_PASSWORD" ($gateway.passwordSecretName | default $ring.redis.passwordSecretName)) | nindent 12 }}
            {{- include "annulus.password" (list "REDIS_PASSWORD" $ring.redis.passwordSecretName) | nindent 12 }}
            - name: ANNULUS_REDIS_URL
              value: {{ include "annulus.redisUrl" $ring }}{service}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: metrics, containerPort: 9001}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          # The Service keeps sending connections for a moment after a deletion, and SIGTERM closes the listener.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- $gateway.resources | default (dict "requests" (dict "cpu" "250m" "memory" "640Mi")) | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: snapshots, mountPath: /var/lib/annulus}
            {{- if $gateway.tlsSecretName }}
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
            {{- end }}
            {{- if $gateway.listenSecretName }}
            - {name: listen, mountPath: /etc/annulus/listen, readOnly: true}
            {{- end }}
      volumes:
        # Lets a restarted container serve without the control plane.
        - {name: snapshots, emptyDir: {}}
        {{- range $volume, $secret := dict "tls" $gateway.tlsSecretName "listen" $gateway.listenSecretName }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
{{- end }}
