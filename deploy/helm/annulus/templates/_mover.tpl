{{/* The movers of an external ring. Takes a list of the root context, the ring's name, its movers' values and the owners of object names. */}}
{{- define "annulus.mover" -}}
{{- $root := index . 0 }}{{ $name := index . 1 }}{{ $mover := index . 2 }}{{ $owners := index . 3 }}
{{- if ne (empty $mover.tlsSecretName) (empty $root.Values.tls.secretName) }}
{{- fail (printf "set both movers.%s.tlsSecretName and tls.secretName, or neither" $name) }}
{{- end }}
{{- if and $mover.tables $mover.exec }}
{{- fail (printf "set movers.%s.tables for PostgreSQL or movers.%s.exec for your own program, not both" $name $name) }}
{{- end }}
{{- if and $mover.tables (not (contains "=" $mover.tables)) }}
{{- fail (printf "movers.%s.tables must be the text of the tables file, not its name; pass it with --set-file" $name) }}
{{- end }}
{{- /* A mover would start, and then refuse each shard. */}}
{{- $sendsPassword := regexMatch `(?m)^[^#\n]*\bpassword_file\W? *=` ($mover.tables | default "") }}
{{- $hasTlsMode := regexMatch `(?m)^[^#\n]*\bmode\W? *=` ($mover.tables | default "") }}
{{- if and $sendsPassword (not $hasTlsMode) (not $root.Values.insecureSecrets) }}
{{- fail (printf "the movers of ring %s would send their password to unverified servers: set mode = \"verify-full\" under [tls] in movers.%s.tables, or insecureSecrets=true" $name $name) }}
{{- end }}
{{- $set := include "annulus.append" (list (include "annulus.name" $root) $name "mover") }}
{{- if gt (len $set) 52 }}
{{- fail (printf "movers.%s: the StatefulSet name %s exceeds 52 characters; shorten the release or ring name" $name $set) }}
{{- end }}
{{- range list "Service" "StatefulSet" }}
{{- include "annulus.claimName" (list $owners (print . " " $set) (print "movers." $name)) }}
{{- end }}
{{- $selector := merge (dict "app.kubernetes.io/component" "mover" "annulus/ring" $name) (include "annulus.release" $root | fromYaml) }}
{{- $labels := merge (include "annulus.chart" $root | fromYaml) $selector }}
{{- $metadata := dict "name" $set "namespace" $root.Release.Namespace "labels" $labels }}
{{- $hasFiles := or $mover.tables $mover.secretName }}
{{- with $mover.tables }}
---
# No checksum restarts the pods, because a mover reads this file again for each task.
apiVersion: v1
kind: ConfigMap
metadata: {{- toYaml $metadata | nindent 2 }}
data:
  tables.toml: {{ toJson . }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: metrics, port: 9001, targetPort: metrics}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  # A mover is unready until its ring exists, which must not block the drain of a Kubernetes node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
---
# Movers keep no state, but a Deployment would upgrade them before the servers.
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  serviceName: {{ $set }}
  replicas: {{ dig "replicas" 2 $mover | int }}
  podManagementPolicy: Parallel
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $selector | nindent 8 }}
      {{- with $mover.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # 10 s more than the default --stop-timeout.
      terminationGracePeriodSeconds: 35
      {{- if $mover.exec }}
      # The pod's first process then reaps the program's orphans, which the mover does not.
      shareProcessNamespace: true
      {{- end }}
      securityContext: {{- toYaml $root.Values.podSecurityContext | nindent 8 }}
      {{- with $root.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with index $mover $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity: {{- include "annulus.spread" $selector | nindent 8 }}
      containers:
        - name: mover
          image: {{ $mover.image | default (include "annulus.image" $root) | quote }}
          imagePullPolicy: {{ $root.Values.image.pullPolicy }}
          args:
            {{- if $mover.tables }}
            - postgres
            - mover
            - --tables=/etc/annulus/mover/tables.toml
            {{- if $root.Values.insecureSecrets }}
            - --insecure-secrets
            {{- end }}
            {{- else }}
            - mover
            {{- end }}
            - --ring={{ $name }}
            - --name=$(POD_NAME)
            - --metrics={{ $root.Values.listenAddress }}:9001
            {{- if not (dig "probeStores" true $mover) }}
            - --probe-stores=false
            {{- end }}
            {{- range $mover.extraArgs }}
            - {{ quote . }}
            {{- end }}
            {{- with $mover.exec }}
            - {{ print "--exec=" (first .) | quote }}
            - "--"
            {{- range rest . }}
            - {{ quote . }}
            {{- end }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ANNULUS_LOG
              value: {{ $root.Values.log.filter | quote }}
            - name: ANNULUS_LOG_FORMAT
              value: {{ $root.Values.log.format }}
            - name: ANNULUS_ENDPOINTS
              value: {{ include "annulus.endpoints" $root | quote }}
            - {name: TMPDIR, value: /var/lib/annulus}
            {{- if $mover.tlsSecretName }}
            - {name: ANNULUS_TLS_CA, value: /etc/annulus/tls/ca.crt}
            - {name: ANNULUS_TLS_CERT, value: /etc/annulus/tls/tls.crt}
            - {name: ANNULUS_TLS_KEY, value: /etc/annulus/tls/tls.key}
            {{- end }}
          ports:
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
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- $mover.resources | default (dict "requests" (dict "cpu" "250m" "memory" "256Mi")) | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: scratch, mountPath: /var/lib/annulus}
            {{- if $mover.tlsSecretName }}
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
            {{- end }}
            {{- if $hasFiles }}
            - {name: files, mountPath: /etc/annulus/mover, readOnly: true}
            {{- end }}
      volumes:
        # For the program's files. The mover itself writes none.
        - {name: scratch, emptyDir: {}}
        {{- with $mover.tlsSecretName }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- end }}
        {{- if $hasFiles }}
        # One directory, because the paths in a tables file are relative to it.
        - name: files
          projected:
            defaultMode: 0440
            sources:
              {{- if $mover.tables }}
              - configMap: {name: {{ $set }}}
              {{- end }}
              {{- with $mover.secretName }}
              - secret: {name: {{ quote . }}}
              {{- end }}
        {{- end }}
{{- end }}
