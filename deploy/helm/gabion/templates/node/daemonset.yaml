{{- if .Values.node.enabled }}
{{- $id := dict "root" $ "component" "node" "values" .Values.node }}
{{- $name := printf "%s-node" (include "gabion.name" .) }}
{{- $n := .Values.node }}
{{- $trust := include "gabion.trust" . }}
{{- $nfs := (.Values.nfs).enabled }}
{{- $monitor := (.Values.monitoring).podMonitor }}
{{- $scraped := and ($monitor).enabled ($monitor).nodes }}
# docs/install/hosts.md explains the privileges and host paths that the plugin needs.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "gabion.selector" $id | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: {{ $n.maxUnavailable }}}
  template:
    {{- include "gabion.pod.metadata" $id | nindent 4 }}
    spec:
      {{- /* The plugin must run on a fenced node: the taint stays until it releases the old volumes. */}}
      {{- $_ := set $id "tolerations" (list "out-of-service") }}
      {{- include "gabion.pod.spec" $id | nindent 6 }}
      terminationGracePeriodSeconds: 30
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      hostPID: true
      {{- if $n.loadModules }}
      initContainers:
        - name: modules
          {{- include "gabion.image" . | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              modprobe nbd nbds_max=0 max_part=0
              modprobe tcp_diag
              modprobe tls || echo "This node can attach volumes only over plain NBD."
              modprobe dm-crypt || echo "This node cannot open encrypted volumes."
              {{- if $nfs }}
              modprobe -a nfsd nfsv4 || echo "This node cannot use ReadWriteMany file systems."
              {{- end }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: modules, mountPath: /lib/modules, readOnly: true}
      {{- end }}
      containers:
        - name: driver
          {{- include "gabion.image" . | nindent 10 }}
          command: [gabion, csi, --mode=node]
          args:
            - --endpoint=unix://{{ $n.kubeletDir | trimSuffix "/" }}/plugins/csi.gabion.dev/csi.sock
            - --kubelet-registration-socket={{ $n.kubeletDir | trimSuffix "/" }}/plugins_registry/csi.gabion.dev-reg.sock
            - --server=$(SERVERS)
            - --node=$(NODE_NAME)
            {{- if $trust }}
            {{- include "gabion.trust.arg" . | nindent 12 }}
            {{- end }}
            {{- if .Values.rackLabel }}
            {{- include "gabion.rack" . | nindent 12 }}
            {{- end }}
            - --outage-limit={{ $n.outageLimit }}
            {{- with $n.maxVolumes }}
            - --max-volumes={{ . }}
            {{- end }}
            {{- if (.Values.encryption).defaultSecret }}
            - --encryption-secret-dir=/etc/gabion/encryption
            {{- end }}
            {{- if $nfs }}
            - --nfs
            - --nfs-address=$(POD_IP)
            - --nfs-port={{ .Values.nfs.port | default 7403 }}
            {{- end }}
            {{- if $scraped }}
            - --http={{ include "gabion.listenHost" . }}:{{ $n.httpPort }}
            - --insecure # applies only to --http
            {{- else }}
            - --http=127.0.0.1:{{ $n.httpPort }}
            {{- end }}
            {{- include "gabion.more" (list $n.extraArgs 12) }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if $nfs }}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
            {{- include "gabion.address" (dict "root" $ "name" "SERVERS" "key" "endpoints") | nindent 12 }}
            {{- if $trust }}
            {{- include "gabion.trust.env" . | nindent 12 }}
            {{- end }}
            {{- include "gabion.more" (list $n.env 12) }}
          {{- if $scraped }}
          ports:
            - {name: http, containerPort: {{ $n.httpPort }}}
          {{- end }}
          livenessProbe:
            httpGet: {path: /healthz, host: 127.0.0.1, port: {{ $n.httpPort }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, host: 127.0.0.1, port: {{ $n.httpPort }}}
            periodSeconds: 2 # an upgrade waits for this probe on each node
            timeoutSeconds: 5
          {{- include "gabion.securityContext" (list "gabion.security.node" $n.securityContext) | nindent 10 }}
          resources:
            {{- toYaml $n.resources | nindent 12 }}
          volumeMounts:
            # Mounts must propagate to pods, and socket paths must match the kubelet's.
            - {name: kubelet, mountPath: {{ $n.kubeletDir | trimSuffix "/" | quote }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: state, mountPath: /run/gabion}
            - {name: utab, mountPath: /run/mount}
            - {name: cryptsetup, mountPath: /run/cryptsetup}
            {{- if (.Values.encryption).defaultSecret }}
            - {name: encryption, mountPath: /etc/gabion/encryption, readOnly: true}
            {{- end }}
            {{- if $trust }}
            {{- include "gabion.trust.mount" . | nindent 12 }}
            {{- end }}
            {{- include "gabion.more" (list $n.extraVolumeMounts 12) }}
      volumes:
        - name: kubelet
          hostPath: {path: {{ $n.kubeletDir | trimSuffix "/" | quote }}, type: Directory}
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
        {{- with (.Values.encryption).defaultSecret }}
        - name: encryption
          secret: {secretName: {{ . | quote }}, optional: true, defaultMode: 256} # 0400
        {{- end }}
        {{- if $trust }}
        {{- include "gabion.trust.volume" . | nindent 8 }}
        {{- end }}
        {{- if $n.loadModules }}
        - name: modules
          hostPath: {path: /lib/modules}
        {{- end }}
        {{- include "gabion.more" (list $n.extraVolumes 8) }}
{{- end }}
