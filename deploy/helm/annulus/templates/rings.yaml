{{- /* The defaults are here because `helm upgrade --reuse-values` ignores additions to values.yaml. */}}
{{- $defaults := dict "zoneLabel" "topology.kubernetes.io/zone" "stopTimeoutSeconds" 20 "restartWindow" "2m" "persistence" (dict "size" "8Gi") }}
{{- $resources := dict "requests" (dict "cpu" "250m" "memory" "512Mi") }}
{{- $owners := dict }}
{{- range $name, $values := .Values.rings }}
{{- if $values }}
{{- $ring := merge (deepCopy $values) (deepCopy $defaults) }}
{{- if $ring.redis }}
{{- if semverCompare "<1.29.0-0" $.Capabilities.KubeVersion.Version }}
{{- fail (printf "rings.%s.redis needs the sidecar containers of Kubernetes 1.29 or later" $name) }}
{{- end }}
{{- /* An agent stores no entries, and must join again after an automatic removal. */}}
{{- $_ := set $ring "join" (dig "join" true $values) }}
{{- $_ := set $ring.persistence "size" (dig "persistence" "size" "1Gi" $values) }}
{{- $_ := set $ring "resources" ($ring.resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi"))) }}
{{- end }}
{{- $service := include "annulus.append" (list (include "annulus.name" $) $name) }}
{{- $selector := merge (dict "app.kubernetes.io/component" "node" "annulus/ring" $name) (include "annulus.release" $ | fromYaml) }}
{{- if ne (empty $ring.tlsSecretName) (empty $.Values.tls.secretName) }}
{{- fail (printf "set both rings.%s.tlsSecretName and tls.secretName, or neither" $name) }}
{{- end }}
{{- if and $ring.join $ring.tlsSecretName (not $ring.operatorSecretName) (not $ring.redis) }}
{{- fail (printf "rings.%s.join needs rings.%s.operatorSecretName under TLS" $name $name) }}
{{- end }}
{{- if hasKey ($ring.nodeSelector | default dict) $ring.zoneLabel }}
{{- fail (printf "remove %s from rings.%s.nodeSelector: rings.%s.zones sets it" $ring.zoneLabel $name $name) }}
{{- end }}
{{- include "annulus.claimName" (list $owners (print "Service " $service) (print "rings." $name)) }}
{{- if and $ring.redis (dig "gateway" "replicas" 2 $ring | int) }}
{{- include "annulus.claimName" (list $owners (printf "Service %s-gateway" $service) (printf "rings.%s.gateway" $name)) }}
{{ include "annulus.gateway" (list $ $name $ring) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $service }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $selector | nindent 4 }}
    {{- include "annulus.chart" $ | nindent 4 }}
spec:
  clusterIP: None
  # Peers must reach a node while it catches up and while it hands its slots over. It is unready during both.
  publishNotReadyAddresses: true
  selector: {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: data, port: 7101, targetPort: data}
    - {name: metrics, port: 9001, targetPort: metrics}
    {{- if $ring.redis }}
    - {name: redis, port: 6379}
    {{- end }}
---
# One budget for all zones: any two nodes of different zones may share a slot.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $service }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $selector | nindent 4 }}
    {{- include "annulus.chart" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
{{- range $zone, $count := $ring.zones }}
{{- $set := include "annulus.append" (list $service $zone) }}
{{- if gt (len $set) 52 }}
{{- fail (printf "rings.%s.zones.%s: the StatefulSet name %s exceeds 52 characters; shorten the release or ring name" $name $zone $set) }}
{{- end }}
{{- include "annulus.claimName" (list $owners (print "StatefulSet " $set) (printf "rings.%s.zones.%s" $name $zone)) }}
{{- $labels := merge (dict "annulus/zone" $zone) $selector }}
---
# One StatefulSet per zone, because only a pod template can tie pods to the zone that they declare.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
    {{- include "annulus.chart" $ | nindent 4 }}
spec:
  serviceName: {{ $service }}
  replicas: {{ int $count }}
  # An unready pod must not keep the others from starting.
  podManagementPolicy: Parallel
  # Rolling updates ignore the disruption budget, and would stop a pod in every zone at once.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
      {{- with $ring.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add $ring.stopTimeoutSeconds 10 }}
      securityContext: {{- toYaml $.Values.podSecurityContext | nindent 8 }}
      nodeSelector: {{ merge (dict $ring.zoneLabel $zone) ($ring.nodeSelector | default dict) | toJson }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $key := list "tolerations" "priorityClassName" }}
      {{- with index $ring $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
      affinity:
        podAntiAffinity:
          {{- if eq ($ring.antiAffinity | default "preferred") "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      {{- with $ring.redis }}
      # A sidecar container, so Kubernetes stops Redis only after the agent has exited.
      initContainers:
        - name: redis
          restartPolicy: Always
          image: {{ .image | default "docker.io/library/redis:8" | quote }}
          # The password goes through standard input, because other users can see a command line.
          command:
            - sh
            - -c
            - |
              case $REDIS_PASSWORD in "" | *[!A-Za-z0-9._~-]*)
                echo "the password in Secret {{ .passwordSecretName }} goes into URLs: use only letters, digits and ._~- and no final newline" >&2
                exit 2
              esac
              exec redis-server - "$@" <<EOF
              requirepass $REDIS_PASSWORD
              EOF
            - sh
          args:
            {{- if .keepOnRestart }}
            - --appendonly
            - "yes"
            - --appendfsync
            - always
            - --dir
            - /var/lib/annulus
            {{- end }}
            # A snapshot could bring back replaced or deleted entries.
            - --save
            - ""
            - --maxmemory
            - {{ .maxMemory | default "256mb" | quote }}
            - --maxmemory-policy
            - {{ .maxMemoryPolicy | default "volatile-lru" | quote }}
            {{- if $ring.tlsSecretName }}
            - --port
            - "0"
            - --tls-port
            - "6379"
            - --tls-cert-file
            - /etc/annulus/tls/$(POD_NAME).crt
            - --tls-key-file
            - /etc/annulus/tls/$(POD_NAME).key
            - --tls-auth-clients
            - "no"
            {{- end }}
            {{- range .extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- include "annulus.password" (list "REDIS_PASSWORD" .passwordSecretName) | nindent 12 }}
          ports:
            - {name: redis, containerPort: 6379}
          # Holds back the agent, which cannot start without Redis. A liveness probe's restart would lose the entries.
          startupProbe:
            tcpSocket: {port: 6379}
            periodSeconds: 1
            failureThreshold: 60
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- .resources | default $resources | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          {{- if or $ring.tlsSecretName .keepOnRestart }}
          volumeMounts:
            {{- if $ring.tlsSecretName }}
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
            {{- end }}
            {{- if .keepOnRestart }}
            - {name: data, mountPath: /var/lib/annulus}
            {{- end }}
          {{- end }}
      {{- end }}
      containers:
        - name: node
          image: {{ include "annulus.image" $ | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - {{ if $ring.redis }}redis{{ else }}kv{{ end }}
            - serve
            - --ring={{ $name }}
            - --node=$(POD_NAME)
            - --zone={{ $zone }}
            - --advertise=$(POD_NAME).{{ $service }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:7101
            - --listen={{ $.Values.listenAddress }}:7101
            - --metrics={{ $.Values.listenAddress }}:9001
            - --data-dir=/var/lib/annulus/data
            - --stop-timeout={{ int $ring.stopTimeoutSeconds }}s
            - --restart-window={{ $ring.restartWindow }}
            {{- if ($ring.redis | default dict).keepOnRestart }}
            - --keep-on-restart
            {{- else if $ring.redis }}
            - --empty-on-restart
            {{- end }}
            {{- if $ring.tlsSecretName }}
            - --tls-mode={{ $.Values.tls.mode }}
            {{- if $ring.redis }}
            - --server-ca=/etc/annulus/tls/ca.crt
            {{- end }}
            {{- end }}
            {{- if $.Values.insecure }}
            - --insecure
            {{- end }}
            {{- $operator := and $ring.join $ring.tlsSecretName $ring.operatorSecretName }}
            {{- if $ring.join }}
            - --join
            {{- end }}
            {{- if $operator }}
            - --operator-cert=/etc/annulus/operator/tls.crt
            - --operator-key=/etc/annulus/operator/tls.key
            {{- end }}
            {{- range $ring.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ANNULUS_LOG
              value: {{ $.Values.log.filter | quote }}
            - name: ANNULUS_LOG_FORMAT
              value: {{ $.Values.log.format }}
            - name: ANNULUS_ENDPOINTS
              value: {{ include "annulus.endpoints" $ | quote }}
            {{- if $ring.tlsSecretName }}
            - {name: ANNULUS_TLS_CA, value: /etc/annulus/tls/ca.crt}
            - {name: ANNULUS_TLS_CERT, value: /etc/annulus/tls/$(POD_NAME).crt}
            - {name: ANNULUS_TLS_KEY, value: /etc/annulus/tls/$(POD_NAME).key}
            {{- end }}
            {{- with $ring.redis }}
            {{- include "annulus.password" (list "REDIS_PASSWORD" .passwordSecretName) | nindent 12 }}
            # The name in the certificate. The pod's hosts file resolves it without DNS.
            - name: ANNULUS_REDIS_SERVER
              value: {{ include "annulus.redisUrl" $ring }}$(POD_NAME).{{ $service }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:6379
            {{- end }}
          ports:
            - {name: data, containerPort: 7101}
            - {name: metrics, containerPort: 9001}
          # Two days, because a node answers no probe while it converts an older data directory.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 86400
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- $ring.resources | default $resources | toYaml | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/annulus}
            {{- if $ring.tlsSecretName }}
            # The whole Secret, because Kubernetes does not update a subPath mount after a renewal.
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
            {{- end }}
            {{- if $operator }}
            - {name: operator, mountPath: /etc/annulus/operator, readOnly: true}
            {{- end }}
      {{- with $ring.tlsSecretName }}
      volumes:
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- with $operator }}
        - name: operator
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $ring.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $ring.persistence.size | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- range $name, $mover := .Values.movers }}
{{- /* `{}` selects every default, and null removes the entry. */}}
{{- if kindIs "map" $mover }}
{{- include "annulus.mover" (list $ $name $mover $owners) }}
{{- end }}
{{- end }}
