# Three Aspen nodes with a nightly backup, for the namespace `default`. Before you apply this file, create the Secrets
# `aspen` and `aspen-tls` as described in docs/how-to/kubernetes.md.
#
# `make manifest` generates this file from deploy/helm/aspen. To change it, change the chart.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: aspen
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
spec:
  # Evict one pod at a time, so that the others keep their quorum.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: aspen
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: aspen-backup
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: aspen-peers
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
    app.kubernetes.io/component: peers
spec:
  # The headless Service resolves to every pod. It includes unready pods, which must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: aspen
  ports:
    - {name: quic, port: 7300, targetPort: quic, protocol: UDP}
    - {name: https, port: 8443, targetPort: https, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: aspen
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: aspen
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
    - {name: http, port: 80, targetPort: http, protocol: TCP}
    - {name: https, port: 8443, targetPort: https, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: aspen
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
spec:
  serviceName: aspen-peers
  replicas: 3
  # Start all pods at once, because none becomes ready until they have bootstrapped the cluster together.
  podManagementPolicy: Parallel
  # A rolling update gives each pod time to catch up before it replaces the next one.
  minReadySeconds: 30
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      app.kubernetes.io/name: aspen
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: aspen
        app.kubernetes.io/name: aspen
    spec:
      # The time for the preStop hook, plus up to a minute for the node to shut down.
      terminationGracePeriodSeconds: 375
      automountServiceAccountToken: false
      # Service links would inject variables such as ASPEN_PORT, which Aspen rejects as unknown settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: aspen
      containers:
        - name: aspen
          image: aspen:latest
          env:
            - name: ASPEN_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: aspen, key: cookie}
            - name: ASPEN_ADMIN_TOKEN
              valueFrom:
                secretKeyRef: {name: aspen, key: admin-token}
            - {name: ASPEN_ADDR, value: "http://127.0.0.1:8080"}
            - {name: ASPEN_ADMIN_ADDR, value: ""}
            - {name: ASPEN_AUTO_CLUSTER, value: "3"}
            - {name: ASPEN_DNS_SERVER_HTTPS_CONFIG_CERT_FILE, value: "/etc/aspen/tls/tls.crt"}
            - {name: ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOQ, value: "false"}
            - {name: ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOT, value: "false"}
            - {name: ASPEN_DNS_SERVER_HTTPS_CONFIG_KEY_FILE, value: "/etc/aspen/tls/tls.key"}
            - {name: ASPEN_DNS_SERVER_QUERY_LOG_EVERY, value: "100"}
            - {name: ASPEN_IROH_BOOTSTRAP_NODES, value: "aspen-peers:7300"}
            - {name: ASPEN_IROH_ENABLE_MDNS, value: "false"}
            - {name: ASPEN_REPLACE_AFTER_SECS, value: "60"}
          ports:
            - {name: dns, containerPort: 5300, protocol: UDP}
            - {name: dns-tcp, containerPort: 5300, protocol: TCP}
            - {name: quic, containerPort: 7300, protocol: UDP}
            - {name: raft, containerPort: 7300, protocol: TCP}
            - {name: http, containerPort: 8080, protocol: TCP}
            - {name: https, containerPort: 8443, protocol: TCP}
          lifecycle:
            preStop:
              exec:
                command:
                  - python3
                  - -c
                  - |
                    """Delays the shutdown of a node. The arguments are quorumWaitSeconds and drainSeconds.

                    A rolling update ignores the disruption budget, and deletes a pod even if one with a lower number is unready.
                    A voter therefore waits here while another voter isn't current and the quorum depends on this one.
                    """

                    import http.client
                    import json
                    import os
                    import sys
                    import time
                    from urllib.parse import urlsplit

                    STATUS_TRIES = 4


                    def fetch_status() -> dict:
                        token = os.environ.get("ASPEN_ADMIN_TOKEN", "").strip()
                        headers = {"Authorization": f"Bearer {token}"} if token else {}
                        connection = http.client.HTTPConnection(urlsplit(os.environ["ASPEN_ADDR"]).netloc, timeout=10)
                        connection.request("GET", "/v1/cluster/status", headers=headers)
                        response = connection.getresponse()
                        if response.status != 200:
                            raise http.client.HTTPException(f"{response.status} {response.read().decode()}")
                        return json.load(response)


                    def fetch_status_with_retries() -> dict:
                        """A busy node may fail once. One that keeps failing is probably being restarted for that reason."""
                        for _ in range(STATUS_TRIES):
                            try:
                                return fetch_status()
                            except (OSError, http.client.HTTPException) as error:
                                print(error, file=sys.stderr)
                                time.sleep(1)
                        sys.exit("can't check the quorum")


                    def is_needed_for_quorum() -> bool:
                        status = fetch_status_with_retries()
                        voters = [member for member in status["members"] if member["role"] == "voter"]
                        working = [voter["node_id"] for voter in voters if voter["reachable"] and not voter.get("disk_fault")]
                        own_id = status["node_id"]
                        if own_id not in working or len(working) <= len(voters) // 2:
                            return False  # There is no quorum that this node could protect.
                        # An older image reports no currency.
                        stalled = [voter["node_id"] for voter in voters if voter.get("currency", "current") != "current"]
                        current = set(working).difference(stalled)
                        is_other_voter_missing = len(current | {own_id}) < len(voters)
                        tolerance_after_stop = status["failure_tolerance"] - (1 if own_id in current else 0)
                        return is_other_voter_missing and tolerance_after_stop < 0


                    quorum_wait_s, drain_s = map(int, sys.argv[1:])
                    deadline_s = time.monotonic() + quorum_wait_s
                    try:
                        while is_needed_for_quorum():
                            if time.monotonic() >= deadline_s:
                                sys.exit("stopping although the quorum depends on this node")
                            time.sleep(1)
                    finally:
                        # Keep serving while Kubernetes removes the pod from its endpoints.
                        time.sleep(drain_s)
                  - "300"
                  - "15"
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
          # One that has lost its volume is unready until it votes again, so the disruption budget counts it as missing.
          readinessProbe:
            httpGet: {path: "/readyz?for=dns&promoted=true", port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: state, mountPath: /var/lib/aspen}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/aspen/tls, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
        - {name: tls, secret: {secretName: aspen-tls}}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: aspen-backup
  labels:
    app.kubernetes.io/name: aspen
    app.kubernetes.io/instance: "aspen"
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # The name differs from the nodes', so that the Services don't select this pod.
          labels:
            app.kubernetes.io/name: aspen-backup
            app.kubernetes.io/instance: "aspen"
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Service links would inject variables such as ASPEN_PORT, which Aspen rejects as unknown settings.
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: aspen:latest
              workingDir: /var/backups/aspen
              # Old backups are deleted only after a successful one, of a node that is current.
              command:
                - sh
                - -ec
                - |
                  aspen cluster backup --require-current "aspen-$(date --utc +%Y%m%dT%H%M%SZ).backup"
                  find . -maxdepth 1 -name 'aspen-*Z.backup' -mtime "+$KEEP_DAYS" -print -delete
              env:
                - name: ASPEN_ADMIN_TOKEN
                  valueFrom:
                    secretKeyRef: {name: aspen, key: admin-token}
                - {name: ASPEN_ADDR, value: "https://aspen.default.svc:8443"}
                - {name: KEEP_DAYS, value: "14"}
                - {name: SSL_CERT_FILE, value: /etc/aspen/tls/ca.crt}
              resources:
                limits:
                  memory: 512Mi
                requests:
                  cpu: 100m
                  memory: 128Mi
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              volumeMounts:
                - {name: backups, mountPath: /var/backups/aspen}
                - {name: ca, mountPath: /etc/aspen/tls, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: aspen-backup}
            - name: ca
              secret:
                secretName: aspen-tls
                items: [{key: tls.crt, path: ca.crt}]
