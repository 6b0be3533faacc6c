# Three voters in Kubernetes. docs/operations/containers.md has the steps, and creates the Secret and
# the ConfigMap. Set the image and the size of the volumes before you apply this file.
apiVersion: v1
kind: Service
metadata:
  name: octopii
spec:
  clusterIP: None
  # A member becomes ready only with a quorum, so the others must find it before that.
  publishNotReadyAddresses: true
  selector: { app: octopii }
  ports:
    - { name: quic, port: 4701, protocol: UDP }
    - { name: https, port: 4780, protocol: TCP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: octopii
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: octopii }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: octopii
spec:
  serviceName: octopii
  replicas: 3
  # In order, the second pod would wait for the first one, which has no quorum alone.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: octopii }
  template:
    metadata:
      labels: { app: octopii }
    spec:
      automountServiceAccountToken: false
      # Kubernetes would add variables such as OCTOPII_PORT for a Service with a cluster IP.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 4701
        runAsGroup: 4701
        fsGroup: 4701
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: octopii }
      containers:
        - name: octopii
          image: octopii
          args:
            - node
            - --data-dir=/var/lib/octopii/data
            # [::] covers IPv6 and IPv4, and also works on a machine without IPv6.
            - --bind=[::]:4701
            - --advertise=$(POD_NAME).octopii.$(POD_NAMESPACE).svc:4701
            - --identity=/etc/octopii/$(POD_NAME).pem
            - --http=[::]:4780
            - --http-certificate=/etc/octopii/http.crt
            - --http-key=/etc/octopii/http.key
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # Without this ConfigMap, a pod with an empty volume forms no cluster, and waits to be added.
            - name: OCTOPII_MEMBERS
              valueFrom:
                configMapKeyRef: { name: octopii-bootstrap, key: members, optional: true }
          ports:
            - { name: quic, containerPort: 4701, protocol: UDP }
            - { name: https, containerPort: 4780, protocol: TCP }
          # /live answers during a long start or repair, so there is no startup probe.
          livenessProbe:
            httpGet: { path: /live, port: https, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: https, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/octopii }
            - { name: keys, mountPath: /etc/octopii, readOnly: true }
      volumes:
        - name: keys
          secret:
            secretName: octopii
            # 0440. The files belong to root and the fsGroup. The node refuses keys that everyone can read.
            defaultMode: 288
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
