# Three nodes, for Kubernetes 1.28 or newer. manifest.md tells how to make the image and the secret.
# WARNING: prefer the chart (docs/operations/kubernetes.md). These pods know no zones, and one that loses its volume returns under
# its old id until MULTIRAFT_JOIN is set.
apiVersion: v1
kind: Service
metadata:
  name: multiraft
spec:
  clusterIP: None
  # A node with a full disk is not ready, but its peers and its operator must still find it.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: multiraft}
  ports:
    - {name: api, port: 8080}
    - {name: metrics, port: 8081}
    - {name: raft, port: 5000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: multiraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: multiraft}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: multiraft
spec:
  serviceName: multiraft
  replicas: 3
  # A pod's ordinal is its seat, and the node id of its first volume.
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  # A node is ready once its groups have caught up. This adds time for leadership to return to it; Kubernetes before 1.34
  # ignores it for parallel pods.
  minReadySeconds: 30
  # Pods of different peer protocols cannot talk to each other. A selector is immutable, so Kubernetes refuses a rolling update
  # to another protocol. manifest.md has the steps for that upgrade.
  selector:
    matchLabels: {app.kubernetes.io/name: multiraft, multiraft/peer-protocol: "3"}
  template:
    metadata:
      labels: {app.kubernetes.io/name: multiraft, multiraft/peer-protocol: "3"}
    spec:
      automountServiceAccountToken: false
      # The variables of a service such as multiraft-api would be taken for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: multiraft}
      containers:
        - name: multiraft
          image: localhost/multiraft
          imagePullPolicy: IfNotPresent
          env:
            - name: ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          args:
            - serve
            - --seat=$(ID)
            - --api-host=0.0.0.0
            - --raft-host=0.0.0.0
            - --metrics-port=8081
            - --api-advertise=multiraft-$(ID).multiraft.$(NAMESPACE).svc
            - --raft-advertise=multiraft-$(ID).multiraft.$(NAMESPACE).svc
            - --cert-file=/certs/node-$(ID).pem
            - --key-file=/certs/node-$(ID).key
            - --trusted-ca-file=/certs/ca.pem
            - --client-crl-file=/certs/ca.crl
            - --peer-cert-file=/certs/node-$(ID)-peer.pem
            - --peer-key-file=/certs/node-$(ID)-peer.key
            - --peer-trusted-ca-file=/certs/peer-ca.pem
            - --peer-crl-file=/certs/peer-ca.crl
            - --log-format=json
          ports:
            - {name: api, containerPort: 8080}
            - {name: metrics, containerPort: 8081}
            - {name: raft, containerPort: 5000}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/multiraft}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: multiraft-certs, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
