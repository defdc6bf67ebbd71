# Written by `make generate` from the Helm chart with its default values.
---
# Addresses of the metadata service. Pods read them only at start-up, which is enough because any
# server forwards calls to the leader.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gabion-addresses
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: addresses
    app.kubernetes.io/version: "0.6.0"
data:
  members: gabion-server-0.gabion-server gabion-server-1.gabion-server gabion-server-2.gabion-server
  servers: gabion-server-0.gabion-server:7400,gabion-server-1.gabion-server:7400,gabion-server-2.gabion-server:7400
  # Clients also try the Service. After nodes were replaced, only pods with higher ordinals may run.
  endpoints: gabion-server-0.gabion-server:7400,gabion-server-1.gabion-server:7400,gabion-server-2.gabion-server:7400,gabion-server:7400
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gabion-controller
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: gabion-controller
      priorityClassName: system-cluster-critical
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: controller
                  app.kubernetes.io/instance: gabion
                  app.kubernetes.io/name: gabion
              topologyKey: kubernetes.io/hostname
            weight: 100
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: controller
                  app.kubernetes.io/instance: gabion
                  app.kubernetes.io/name: gabion
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: driver
          image: localhost/gabion-node:0.6.0
          imagePullPolicy: IfNotPresent
          command: [gabion, csi, --mode=controller]
          args:
            - --endpoint=unix:///csi/csi.sock
            - --server=$(SERVERS)
            - --http=0.0.0.0:7481
            - --insecure # applies only to --http
            - --lenient-capacity
            - --claim-events=gabion/gabion
            - --kube-trust=$(NAMESPACE)/gabion
            - --node=$(POD_NAME)
            - --scale-servers=gabion/gabion-server
            - --guard-servers=gabion/gabion-server
          env:
            - name: SERVERS
              valueFrom: {configMapKeyRef: {name: gabion-addresses, key: endpoints}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: http, containerPort: 7481}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /var/run/secrets/gabion, readOnly: true}
            - {name: state, mountPath: /run/gabion}
        - name: provisioner
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --http-endpoint=:8080
            - --retry-interval-max=1m
            - --strict-topology # all claims of a pod get the rack chosen for that pod
            - --extra-create-metadata # the claim's name, for the CLI and metrics
            - --enable-capacity
            - --capacity-ownerref-level=2
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          imagePullPolicy: IfNotPresent
          ports:
            - {containerPort: 8080}
          startupProbe: # a sidecar serves this path only once a server answers, and a restart would not help
            httpGet: {path: /healthz/leader-election, port: 8080}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6307200 # a year
          livenessProbe: # fails if a leader cannot renew its lease but keeps running
            httpGet: {path: /healthz/leader-election, port: 8080}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: attacher
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --http-endpoint=:8081
            - --retry-interval-max=1m
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          imagePullPolicy: IfNotPresent
          ports:
            - {containerPort: 8081}
          startupProbe: # a sidecar serves this path only once a server answers, and a restart would not help
            httpGet: {path: /healthz/leader-election, port: 8081}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6307200 # a year
          livenessProbe: # fails if a leader cannot renew its lease but keeps running
            httpGet: {path: /healthz/leader-election, port: 8081}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --http-endpoint=:8082
            - --retry-interval-max=1m
            - --handle-volume-inuse-error=false # expansion is online; no need to watch pods
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
          imagePullPolicy: IfNotPresent
          ports:
            - {containerPort: 8082}
          startupProbe: # a sidecar serves this path only once a server answers, and a restart would not help
            httpGet: {path: /healthz/leader-election, port: 8082}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6307200 # a year
          livenessProbe: # fails if a leader cannot renew its lease but keeps running
            httpGet: {path: /healthz/leader-election, port: 8082}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {medium: Memory}
        - name: token # proves the pod's identity to the servers, and is valid for nothing else
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: csi.gabion.dev, expirationSeconds: 3600}
        - name: state # the driver's credentials
          emptyDir: {medium: Memory}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gabion-controller
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
---
# Only the permissions that the pinned sidecars need for this driver: no secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: gabion-controller
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch, list]} # list: what an earlier controller has reported
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattributesclasses, csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: gabion-controller
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gabion-controller}
subjects:
  - {kind: ServiceAccount, name: gabion-controller, namespace: gabion}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gabion-controller
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [get, list, watch, create, update, patch, delete]}
  # The Deployment owns the capacity objects, so that they are deleted with it. The provisioner
  # finds the Deployment through its own pod.
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [apps], resources: [replicasets], verbs: [get]}
  # The driver sets the number of servers, and labels their pods. It cannot change what they run.
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [gabion-server], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [gabion-server], verbs: [patch]}
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [delete]} # outdated ones whose server does not run
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gabion-controller
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: gabion-controller}
subjects:
  - {kind: ServiceAccount, name: gabion-controller, namespace: gabion}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.gabion.dev
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: driver
    app.kubernetes.io/version: "0.6.0"
spec:
  attachRequired: true
  podInfoOnMount: false
  storageCapacity: true # the scheduler skips racks without capacity
  fsGroupPolicy: File
  seLinuxMount: true # the kubelet may mount with context= instead of relabelling every file
  volumeLifecycleModes: [Persistent]
---
# Restricts which clients reach the servers. While TLS is off, nothing else protects them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: server
  policyTypes: [Ingress]
  ingress:
    - from: # servers
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gabion
              app.kubernetes.io/instance: gabion
              app.kubernetes.io/component: server
      ports: [{port: metadata}, {port: raft}, {port: replica}, {port: nbd}, {port: http}]
    - from: # the controller
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gabion
              app.kubernetes.io/instance: gabion
              app.kubernetes.io/component: controller
      ports: [{port: metadata}]
    - ports: [{port: metadata}, {port: nbd}] # nodes that use volumes
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gabion-controller
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: controller
    app.kubernetes.io/version: "0.6.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: controller
  policyTypes: [Ingress]
---
# docs/install/hosts.md explains the privileges and host paths that the plugin needs.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: gabion-node
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.6.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: node
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: node
    spec:
      serviceAccountName: gabion-node
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - effect: NoExecute
          key: node.kubernetes.io/out-of-service
          operator: Exists
        - operator: Exists
      terminationGracePeriodSeconds: 30
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      hostPID: true
      initContainers:
        - name: modules
          image: localhost/gabion-node:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -euc
            - |
              modprobe nbd nbds_max=0 max_part=0
              modprobe tcp_diag
              modprobe tls || echo "This node can attach volumes only over plain NBD."
              modprobe dm-crypt || echo "This node cannot open encrypted volumes."
          securityContext: {privileged: true}
          volumeMounts:
            - {name: modules, mountPath: /lib/modules, readOnly: true}
      containers:
        - name: driver
          image: localhost/gabion-node:0.6.0
          imagePullPolicy: IfNotPresent
          command: [gabion, csi, --mode=node]
          args:
            - --endpoint=unix:///var/lib/kubelet/plugins/csi.gabion.dev/csi.sock
            - --kubelet-registration-socket=/var/lib/kubelet/plugins_registry/csi.gabion.dev-reg.sock
            - --server=$(SERVERS)
            - --node=$(NODE_NAME)
            - --kube-trust=$(NAMESPACE)/gabion
            - --rack-label=topology.kubernetes.io/zone
            - --rack-optional
            - --outage-limit=24h
            - --encryption-secret-dir=/etc/gabion/encryption
            - --http=127.0.0.1:7481
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: SERVERS
              valueFrom: {configMapKeyRef: {name: gabion-addresses, key: endpoints}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          livenessProbe:
            httpGet: {path: /healthz, host: 127.0.0.1, port: 7481}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, host: 127.0.0.1, port: 7481}
            periodSeconds: 2 # an upgrade waits for this probe on each node
            timeoutSeconds: 5
          securityContext:
            privileged: true
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          volumeMounts:
            # Mounts must propagate to pods, and socket paths must match the kubelet's.
            - {name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: state, mountPath: /run/gabion}
            - {name: utab, mountPath: /run/mount}
            - {name: cryptsetup, mountPath: /run/cryptsetup}
            - {name: encryption, mountPath: /etc/gabion/encryption, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/gabion, readOnly: true}
      volumes:
        - name: kubelet
          hostPath: {path: "/var/lib/kubelet", type: Directory}
        - name: dev
          hostPath: {path: /dev}
        - name: sys
          hostPath: {path: /sys}
        - name: state # device state and credentials; a reboot clears it together with the devices
          hostPath: {path: /run/gabion, type: DirectoryOrCreate}
        - name: utab # tells the node's systemd that these mounts need the network
          hostPath: {path: /run/mount, type: DirectoryOrCreate}
        - name: cryptsetup # locks of LUKS headers
          hostPath: {path: /run/cryptsetup, type: DirectoryOrCreate}
        - name: encryption
          secret: {secretName: "gabion-encryption", optional: true, defaultMode: 256} # 0400
        - name: token # proves the pod's identity to the servers, and is valid for nothing else
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: csi.gabion.dev, expirationSeconds: 3600}
        - name: modules
          hostPath: {path: /lib/modules}
---
# The node plugin reports a volume's problems as events on its claim, which can be in any namespace.
# It finds the claim in the PersistentVolume.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: gabion-node
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: gabion-node
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gabion-node}
subjects:
  - {kind: ServiceAccount, name: gabion-node, namespace: gabion}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gabion-node
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.6.0"
---
# Servers and node plugins read the rack label of their own Node. RBAC cannot limit them to that
# Node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: gabion-rack-reader
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: rack-reader
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: gabion-rack-reader
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: rack-reader
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gabion-rack-reader}
subjects:
  - {kind: ServiceAccount, name: gabion-server, namespace: gabion}
  - {kind: ServiceAccount, name: gabion-node, namespace: gabion}
---
# Before it bootstraps a cluster, the first server counts the nodes whose servers it must ask.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: gabion-server-counter
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [gabion-server], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: gabion-server-counter
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gabion-server-counter}
subjects:
  - {kind: ServiceAccount, name: gabion-server, namespace: gabion}
---
# A disruption budget gives no reason. This policy adds the controller's as a warning, which
# `kubectl drain` prints. It refuses nothing.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: gabion-eviction
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  policyName: gabion-eviction
  validationActions: [Warn]
  paramRef:
    namespace: gabion
    parameterNotFoundAction: Allow
    selector:
      matchLabels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: server
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: gabion-eviction
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  failurePolicy: Ignore
  variables:
    - name: permit
      expression: string(params.metadata.labels[?'gabion.dev/eviction'].orValue(''))
    - name: status
      expression: string(params.metadata.?annotations[?'gabion.dev/eviction-status'].orValue(''))
    - name: override
      expression: >-
        ' To stop it anyway, run `kubectl -n ' + request.namespace + ' delete pod ' + request.name + '`.'
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: "gabion"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
  paramKind: {apiVersion: v1, kind: Pod}
  matchConditions:
    - name: server
      expression: params.metadata.name == request.name
  validations:
    - expression: variables.permit == 'allowed'
      messageExpression: >-
        variables.status != '' ? variables.status :
        'Gabion has yet to check this server. It does so when the node is cordoned and a controller pod runs.' + variables.override
---
# A disruption budget does not guard a pending pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: gabion-keep-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  policyName: gabion-keep-server
  validationActions: [Deny]
  paramRef:
    namespace: gabion
    parameterNotFoundAction: Allow
    selector:
      matchLabels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: server
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: gabion-keep-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  failurePolicy: Ignore
  variables:
    - name: permit
      expression: string(params.metadata.labels[?'gabion.dev/eviction'].orValue(''))
    - name: status
      expression: string(params.metadata.?annotations[?'gabion.dev/eviction-status'].orValue(''))
    - name: override
      expression: >-
        ' To stop it anyway, run `kubectl -n ' + request.namespace + ' delete pod ' + request.name + '`.'
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: "gabion"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
  paramKind: {apiVersion: v1, kind: Pod}
  matchConditions:
    - name: server
      expression: params.metadata.name == request.name
  validations:
    - expression: >-
        variables.permit == 'allowed' || params.status.phase != 'Pending' ||
        !has(params.spec.nodeName) || has(params.metadata.deletionTimestamp)
      reason: Forbidden
      messageExpression: >-
        'this Gabion server has not started, and the cluster may need the data on its node. Repeat the drain when the pod runs.' +
        variables.override
---
# Nor does it restrain updates and scale-downs. A server that has not started needs no permit, so
# that a bad update can be rolled back without the controller.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: gabion-replace-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  policyName: gabion-replace-server
  validationActions: [Deny]
  matchResources:
    objectSelector:
      matchLabels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: server
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: gabion-replace-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  failurePolicy: Ignore
  variables:
    - name: permit
      expression: string(oldObject.metadata.labels[?'gabion.dev/eviction'].orValue(''))
    - name: status
      expression: string(oldObject.metadata.?annotations[?'gabion.dev/eviction-status'].orValue(''))
    - name: override
      expression: >-
        ' To stop it anyway, run `kubectl -n ' + request.namespace + ' delete pod ' + request.name + '`.'
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: "gabion"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  matchConditions:
    - name: by-the-statefulset
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
  validations:
    - expression: >-
        variables.permit == 'replace' ||
        oldObject.status.phase in ['Failed', 'Succeeded'] || has(oldObject.metadata.deletionTimestamp) ||
        (variables.status == '' || variables.permit == 'allowed') &&
        !oldObject.status.?containerStatuses.orValue([]).exists(c, c.name == 'server' && c.?started.orValue(false))
      reason: Forbidden
      messageExpression: >-
        variables.status.endsWith(variables.override) ? variables.status :
        'Gabion has yet to permit the replacement of this server. That needs a running controller pod of the same release as the chart, and a quorum.' + variables.override
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: server
    # The controller exempts the pod of a cordoned node when all volumes and the quorum can spare it.
    matchExpressions:
      - {key: gabion.dev/eviction, operator: NotIn, values: [allowed]}
  # No cluster reaches this number. `maxUnavailable: 0` would count from the StatefulSet's replicas, so
  # a surplus pod that a scale-down still holds would allow one eviction.
  minAvailable: 100000
---
# A server identifies an enrolling pod by its token, and reads the pod to learn its node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: gabion-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: gabion-server
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gabion-server}
subjects:
  - {kind: ServiceAccount, name: gabion-server, namespace: gabion}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [gabion-trust], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: gabion-server}
subjects:
  - {kind: ServiceAccount, name: gabion-server, namespace: gabion}
---
# Kubernetes deletes all surplus pods at once, whatever the disruption budget says. A manifest may
# remove only one server, if it restarts no other and the controller does not set their number.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: gabion-scale
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: scale-policy
    app.kubernetes.io/version: "0.6.0"
  annotations: # Argo CD creates it before it changes the StatefulSet, and deletes it afterwards
    argocd.argoproj.io/sync-wave: "-1"
    argocd.argoproj.io/sync-options: PruneLast=true
spec:
  failurePolicy: Fail
  matchConstraints: # not the subresource scale, which the controller and `kubectl scale` use
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: "gabion"}
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [statefulsets], resourceNames: [gabion-server], scope: Namespaced}
  matchConditions:
    - name: fewer-servers # 0 is a deliberate shutdown
      expression: object.spec.replicas > 0 && object.spec.replicas < oldObject.spec.replicas
  validations:
    - expression: >-
        !(has(oldObject.metadata.annotations) && 'gabion.dev/min-servers' in oldObject.metadata.annotations) &&
        object.spec.replicas == oldObject.spec.replicas - 1 && object.spec.template == oldObject.spec.template
      reason: Forbidden # after the default, Invalid, `kubectl apply --force` would delete the StatefulSet
      messageExpression: >-
        'this manifest would leave ' + string(object.spec.replicas) + ' of ' + string(oldObject.spec.replicas) +
        ' Gabion servers running: apply one with the current number, as from the chart values server.replicas=' +
        string(oldObject.spec.replicas) + ',server.replicasField=set. See "GitOps and rollbacks" in the manual'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: gabion-scale
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: scale-policy
    app.kubernetes.io/version: "0.6.0"
  annotations: # Argo CD creates it before it changes the StatefulSet, and deletes it afterwards
    argocd.argoproj.io/sync-wave: "-1"
    argocd.argoproj.io/sync-options: PruneLast=true
spec:
  policyName: gabion-scale
  validationActions: [Deny]
---
# Gives the servers DNS names, ready or not: clients choose a healthy server themselves.
apiVersion: v1
kind: Service
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
  ports:
    - {name: metadata, port: 7400, targetPort: metadata}
    - {name: nbd, port: 10809, targetPort: nbd}
    - {name: http, port: 7480, targetPort: http}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
---
# One server runs on each node that nodeSelector matches. A server takes its name, state and disks
# from the node, not from the pod. Any pod can therefore restart on any of these nodes, and no
# persistent volume binds them.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gabion-server
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: server
    app.kubernetes.io/version: "0.6.0"
  annotations:
    gabion.dev/min-servers: "3"
spec:
  serviceName: gabion-server
  replicas: 3
  podManagementPolicy: Parallel # after a full shutdown, any quorum can restart the cluster
  updateStrategy:
    type: RollingUpdate # an admission policy lets each deletion wait for the controller's permit
    rollingUpdate: {partition: 0} # a pod that is deleted out of turn also gets the new template
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
      app.kubernetes.io/component: server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        app.kubernetes.io/component: server
    spec:
      serviceAccountName: gabion-server
      priorityClassName: system-cluster-critical
      nodeSelector:
        gabion.dev/server: "true"
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: server
                app.kubernetes.io/instance: gabion
                app.kubernetes.io/name: gabion
            topologyKey: kubernetes.io/hostname
      tolerations:
        - effect: NoExecute
          key: node.kubernetes.io/not-ready
          operator: Exists
        - effect: NoExecute
          key: node.kubernetes.io/unreachable
          operator: Exists
        - effect: NoExecute
          key: node.kubernetes.io/out-of-service
          operator: Exists
      terminationGracePeriodSeconds: 300
      containers:
        - name: server
          image: localhost/gabion-node:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - bash
            - -euc
            - |
              # Starts a pod's server with the given flags. Its state is in DIRECTORY/data, and each directory in
              # DIRECTORY/disks is a disk. TRUST is the mounted trust ConfigMap, and is unset without TLS.
              # JOIN_ONLY forbids a bootstrap that would lack TLS although the values do not say insecure.
              # SCALED names the StatefulSet if the controller scales it. There may then be more pods than MEMBERS.
              #
              # A server with existing state restarts, and a new server joins the cluster. Only pod 0 bootstraps a
              # cluster, and only when every other server reports that it is new too. Silence is not enough: it
              # may be a network fault, and a second cluster would not know the first one's volumes.
              #
              # A node's name is unique in Kubernetes, so a new server may replace a former one of that name.

              trap exit TERM # PID 1 of a container ignores SIGTERM otherwise
              shopt -s nullglob

              # know sets members and servers to MEMBERS and SERVERS, plus the further pods below the given ordinal.
              know() {
              	local name=${POD_NAME%-*} ordinal
              	read -ra members <<<"${MEMBERS:-}"
              	servers=$SERVERS
              	for ((ordinal = ${#members[@]}; ordinal < $1; ordinal++)); do
              		members+=("$name-$ordinal.$name")
              		servers+=",$name-$ordinal.$name:7400"
              	done
              }

              # new succeeds if the given server is new and waiting for a cluster to join.
              new() {
              	{ printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && grep -q 'no server of --join has answered yet' <&3; } 3<>"/dev/tcp/$1/7480"
              }

              # exists succeeds if there is a cluster to join.
              exists() {
              	if [[ ${TRUST:-} ]]; then
              		[[ -s $TRUST/cluster ]]
              	else
              		gabion --server "$servers" --timeout 5s status >/dev/null 2>&1
              	fi
              }

              # listens succeeds if the given host and port accept a connection.
              listens() {
              	timeout 5 bash -c ': <>"/dev/tcp/$0/$1"' "$@"
              }

              # others lists the other pods that are unreachable or not new. It adds running servers that are not
              # new: an older or external server has a cluster, but does not publish it.
              others() {
              	for member in "${members[@]}"; do
              		[[ $member == "$POD_NAME".* ]] || new "$member" 2>/dev/null || echo "$member"
              	done
              	[[ ${TRUST:-} ]] || return 0
              	local listed=${SERVERS//[][]/} # without the brackets of IPv6
              	for server in ${listed//,/ }; do
              		if listens "${server%:*}" "${server##*:}" && ! new "${server%:*}"; then
              			echo "$server"
              		fi 2>/dev/null
              	done
              }

              set -- --data="$DIRECTORY/data" "$@"
              for disk in "$DIRECTORY"/disks/*/; do
              	set -- --disk="${disk%/}" "$@"
              done

              know "${POD_NAME##*-}" # after a reinstallation, all MEMBERS may be new
              if [[ ${JOIN_ONLY:-} ]]; then
              	echo "The chart value 'servers' is set, so this server only joins, without TLS. To bootstrap, set tls.externalServers or insecure." >&2
              elif [[ $POD_NAME == *-0 && ! -e $DIRECTORY/data/raft/identity.json ]]; then
              	while :; do
              		# Count the nodes, not the pods: the controller may not have added those with the data yet.
              		count=0 missing=
              		[[ -z ${SCALED:-} ]] || count=$(gabion csi count-servers "$SCALED") || missing="the Kubernetes API"
              		know "${count:-0}"
              		if exists; then
              			[[ -z ${TRUST:-} ]] || echo "Joining the published cluster. If it was erased, empty the trust ConfigMap and delete this pod." >&2
              			exec gabion server --join="$servers" --readmit "$@"
              		fi
              		missing=${missing:-$(others)}
              		[[ $missing ]] || exec gabion server --bootstrap "$@"
              		echo "The cluster is bootstrapped when all servers are running and new. Waiting for:" $missing >&2
              		sleep 2
              	done
              elif [[ ${SCALED:-} && ! -e $DIRECTORY/data/raft/identity.json ]] && count=$(gabion csi count-servers "$SCALED"); then
              	((count <= ${POD_NAME##*-})) || know "$count" # after replacements, only higher ordinals may run
              fi
              exec gabion server --join="$servers" --readmit "$@"
            - gabion
          args:
            - --node=$(NODE_NAME)
            - --rack-label=topology.kubernetes.io/zone
            - --rack-optional
            - --require-mounts
            - --io-mode=direct
            - --checksum-cache=64Mi
            - --scrub-interval=7d
            - --corruption-limit=3
            - --default-replicas=3
            - "--listen=0.0.0.0"
            - --advertise=$(POD_IP)
            - --kube-trust=$(NAMESPACE)/gabion
            - --tls=stored
            - --grace=295s
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: DIRECTORY
              value: "/var/lib/gabion"
            # Used to join, and to find the cluster again if all its addresses changed at once.
            - name: SERVERS
              valueFrom: {configMapKeyRef: {name: gabion-addresses, key: servers}}
            - name: MEMBERS
              valueFrom: {configMapKeyRef: {name: gabion-addresses, key: members}}
            - name: SCALED
              value: gabion/gabion-server
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: TRUST
              value: /etc/gabion/trust
          ports:
            - {name: metadata, containerPort: 7400}
            - {name: raft, containerPort: 7401}
            - {name: replica, containerPort: 7402}
            - {name: nbd, containerPort: 10809}
            - {name: http, containerPort: 7480}
          startupProbe: # a joining server may wait for the cluster, a restarting one for a quorum
            exec:
              command:
                - bash
                - -euc
                - |
                  # Succeeds 15 s after the server reports that it has started, and otherwise prints what it waits for.
                  #
                  # Primaries need that time to mark out the replicas that missed writes during the restart. The
                  # kubelet runs the readiness probe only afterwards, so updates and drains both wait. minReadySeconds
                  # would not do: drains ignore it, and so do parallel updates before Kubernetes 1.34.

                  exec 3<>"/dev/tcp/$POD_IP/7480"
                  printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3
                  read -r -t 5 _ status _ <&3
                  if [[ $status != 200 ]]; then
                  	tail -n 1 <&3
                  	exit 1
                  fi
                  exec sleep 15
            periodSeconds: 2
            timeoutSeconds: 25
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A server is ready when the replicas on its node are in sync. Until then a rolling
          # update waits, and `kubectl describe` shows the probe's output.
          readinessProbe:
            exec: {command: [sh, -c, 'exec gabion --timeout 5s node ready "$NODE_NAME"']}
            periodSeconds: 10
            timeoutSeconds: 7
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              add:
              - IPC_LOCK
              - SYS_RESOURCE
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsUser: 0
            seLinuxOptions:
              type: spc_t
            seccompProfile:
              type: RuntimeDefault
          resources:
            requests:
              cpu: 250m
              memory: 1Gi
          volumeMounts:
            # Makes disks visible that the node mounts or remounts later.
            - {name: gabion, mountPath: "/var/lib/gabion", mountPropagation: HostToContainer}
            - {name: shm, mountPath: /dev/shm}
            - {name: token, mountPath: /var/run/secrets/gabion, readOnly: true}
            - {name: trust, mountPath: /etc/gabion/trust, readOnly: true}
      volumes:
        - name: gabion
          hostPath: {path: "/var/lib/gabion", type: DirectoryOrCreate}
        - name: shm # for the checksum cache, which outlasts a killed server; the default of 64 MiB is too small
          emptyDir: {medium: Memory}
        - name: token # proves the pod's identity to the servers, and is valid for nothing else
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: csi.gabion.dev, expirationSeconds: 3600}
        - name: trust
          configMap: {name: gabion-trust, optional: true}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "gabion"
  labels:
    app.kubernetes.io/component: storage-class
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/name: gabion
    app.kubernetes.io/version: 0.6.0
provisioner: csi.gabion.dev
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
mountOptions:
  - discard
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "gabion-rack"
  labels:
    app.kubernetes.io/component: storage-class
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/name: gabion
    app.kubernetes.io/version: 0.6.0
provisioner: csi.gabion.dev
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
parameters:
  access: rack
mountOptions:
  - discard
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "gabion-single"
  labels:
    app.kubernetes.io/component: storage-class
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/name: gabion
    app.kubernetes.io/version: 0.6.0
provisioner: csi.gabion.dev
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
parameters:
  replicas: "1"
mountOptions:
  - discard
---
# The servers publish the cluster's TLS mode and CA here. The manifest has no data, so applying it
# again keeps theirs. It exists because RBAC cannot limit the creation of ConfigMaps to one name.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gabion-trust
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: trust
    app.kubernetes.io/version: "0.6.0"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gabion-trust-reader
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: trust
    app.kubernetes.io/version: "0.6.0"
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [gabion-trust], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gabion-trust-reader
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/component: trust
    app.kubernetes.io/version: "0.6.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: gabion-trust-reader}
subjects:
  - {kind: ServiceAccount, name: gabion-controller, namespace: gabion}
  - {kind: ServiceAccount, name: gabion-node, namespace: gabion}
