# A StatefulSet of three Aspen nodes, which discover each other through a headless Service and bootstrap a cluster.
#   kubectl create secret generic aspen --from-literal=cookie="$(openssl rand -hex 32)"
#   kubectl apply --filename aspen.yaml
#   kubectl rollout status statefulset/aspen
#   kubectl exec aspen-0 -- aspen cluster status
---
apiVersion: v1
kind: Service
metadata:
  name: aspen-peers
  labels: {app.kubernetes.io/name: aspen}
spec:
  # The headless Service resolves to every pod. It includes unready pods, which must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: aspen}
  ports:
    - {name: quic, port: 7300, targetPort: quic, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: aspen
  labels: {app.kubernetes.io/name: aspen}
spec:
  selector: {app.kubernetes.io/name: aspen}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
    - {name: http, port: 80, targetPort: http, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: aspen
  labels: {app.kubernetes.io/name: aspen}
spec:
  # A quorum requires two of the three members.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: aspen}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: aspen
  labels: {app.kubernetes.io/name: aspen}
spec:
  serviceName: aspen-peers
  replicas: 3
  # Start all pods at once, because none becomes ready until the three have bootstrapped the cluster.
  podManagementPolicy: Parallel
  # A rolling update gives each pod time to catch up before it replaces the next one.
  minReadySeconds: 30
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app.kubernetes.io/name: aspen}
  template:
    metadata:
      labels: {app.kubernetes.io/name: aspen}
    spec:
      # 15 seconds for the preStop hook, plus up to a minute for the node to shut down.
      terminationGracePeriodSeconds: 75
      automountServiceAccountToken: false
      # Service links would inject variables such as ASPEN_PORT, which Aspen rejects as unknown settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: aspen}
      containers:
        - name: aspen
          image: aspen:latest
          env:
            - name: ASPEN_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: aspen, key: cookie}
            - {name: ASPEN_AUTO_CLUSTER, value: "3"}
            - {name: ASPEN_IROH_BOOTSTRAP_NODES, value: "aspen-peers:7300"}
            - {name: ASPEN_IROH_ENABLE_MDNS, value: "false"}
          ports:
            - {name: dns, containerPort: 5300, protocol: UDP}
            - {name: dns-tcp, containerPort: 5300, protocol: TCP}
            - {name: quic, containerPort: 7300, protocol: UDP}
            - {name: raft, containerPort: 7300, protocol: TCP}
            - {name: http, containerPort: 8080, protocol: TCP}
          # Keep serving while Kubernetes removes the terminating pod from its endpoints. Increase the delay if your
          # load balancer checks its backends less often.
          lifecycle:
            preStop: {exec: {command: [sleep, "15"]}}
          # A large store can take a while to open. The liveness probe starts only after this probe has passed.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # A node answers DNS queries from its local replica, so it stays ready even without a leader.
          readinessProbe:
            httpGet: {path: "/readyz?for=dns", port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/aspen}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
