# A service on an exclusive ring, with its sidecar. See docs/services/operate.md.
apiVersion: v1
kind: Service
metadata:
  name: counter-sidecars
spec:
  clusterIP: None
  # Sidecars must reach each other before they have joined.
  publishNotReadyAddresses: true
  selector: {app: counter}
  ports:
    - {name: sidecar, port: 7101}
---
apiVersion: v1
kind: Service
metadata:
  name: counter
spec:
  selector: {app: counter}
  ports:
    - {name: http, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: counter
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: counter}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: counter
spec:
  serviceName: counter-sidecars
  replicas: 3
  # With OrderedReady, a pod that never becomes ready would block its own rollback.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: counter}
  template:
    metadata:
      labels: {app: counter}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: service
          image: registry.example/counter
          args: ["8080"]
          env:
            - {name: COUNTER_HOST, value: 0.0.0.0}
            # The counter has no TLS, so its copies carry the hook secret between pods in plaintext.
            - {name: ANNULUS_INSECURE_SECRETS, value: "1"}
            - name: ANNULUS_HOOK_SECRET
              valueFrom:
                secretKeyRef: {name: counter-hooks, key: secret}
          ports:
            - {name: http, containerPort: 8080}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
        - name: sidecar
          image: registry.example/annulus
          args:
            - agent
            - --ring=counters
            - --node=$(POD_NAME)
            - --zone=z1
            - --service=$(POD_IP):8080
            - --hooks=/annulus
            - --listen=0.0.0.0:7101
            - --advertise=$(POD_NAME).counter-sidecars.annulus.svc.cluster.local:7101
            - --metrics=0.0.0.0:9001
            - --data-dir=/var/lib/annulus/identity
            - --join
            - --drain-on-exit
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: ANNULUS_HOOK_SECRET
              valueFrom:
                secretKeyRef: {name: counter-hooks, key: secret}
            - name: ANNULUS_ENDPOINTS
              value: "annulus-0.annulus.annulus.svc.cluster.local:7001,\
                annulus-1.annulus.annulus.svc.cluster.local:7001,\
                annulus-2.annulus.annulus.svc.cluster.local:7001"
            - {name: ANNULUS_TLS_CA, value: /etc/annulus/tls/ca.crt}
            - {name: ANNULUS_TLS_CERT, value: /etc/annulus/tls/$(POD_NAME).crt}
            - {name: ANNULUS_TLS_KEY, value: /etc/annulus/tls/$(POD_NAME).key}
          ports:
            - {name: sidecar, containerPort: 7101}
            - {name: metrics, containerPort: 9001}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: identity, mountPath: /var/lib/annulus}
            - {name: tls, mountPath: /etc/annulus/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: counter-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: identity
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
