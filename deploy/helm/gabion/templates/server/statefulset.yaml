{{- if .Values.server.enabled }}
{{- $id := dict "root" $ "component" "server" "values" .Values.server }}
{{- $name := printf "%s-server" (include "gabion.name" .) }}
{{- $s := .Values.server }}
{{- $omitReplicas := include "gabion.omitReplicas" . }}
{{- $trust := include "gabion.trust" . }}
{{- $devices := include "gabion.devices" . | fromJsonArray }}
# One server runs on each node that nodeSelector matches. A server takes its name, state and disks
# from the node, not from the pod. Any pod can therefore restart on any of these nodes, and no
# persistent volume binds them.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
  {{- if include "gabion.autoScale" . }}
  annotations:
    gabion.dev/min-servers: {{ int $s.replicas | quote }}
    {{- if $omitReplicas }}
    gabion.dev/replicas-omitted: "true"
    {{- end }}
  {{- end }}
spec:
  serviceName: {{ $name }}
  {{- if not $omitReplicas }}
  replicas: {{ include "gabion.replicas" . }}
  {{- end }}
  podManagementPolicy: Parallel # after a full shutdown, any quorum can restart the cluster
  updateStrategy:
    type: RollingUpdate # an admission policy lets each deletion wait for the controller's permit
    rollingUpdate: {partition: 0} # a pod that is deleted out of turn also gets the new template
  selector:
    matchLabels:
      {{- include "gabion.selector" $id | nindent 6 }}
  template:
    {{- include "gabion.pod.metadata" $id | nindent 4 }}
    spec:
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "gabion.selector" $id | fromYaml)) }}
      {{- $_ := set $id "antiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
      {{- /* The server's data is on this node, so the pod stays and resumes when the node recovers. */}}
      {{- $_ := set $id "tolerations" (list "not-ready" "unreachable" "out-of-service") }}
      {{- include "gabion.pod.spec" $id | nindent 6 }}
      terminationGracePeriodSeconds: {{ $s.terminationGracePeriodSeconds }}
      {{- if $s.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with $devices }}
      initContainers:
        - name: disks # formats blank devices, and mounts them on the node, which the server may not
          {{- include "gabion.image" $ | nindent 10 }}
          command: [gabion, disk, prepare, --no-follow]
          args:
            - --node=$(NODE_NAME)
            - --data=$(DIRECTORY)/data
            - --mounts=$(DIRECTORY)/disks
            {{- range . }}
            - {{ quote . }}
            {{- end }}
            - --allow-file=/etc/gabion/devices/allowed
            {{- range $s.overwrite }}
            - --overwrite={{ . }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: DIRECTORY
              value: {{ $s.directory | trimSuffix "/" | quote }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {privileged: true, runAsUser: 0}
          resources:
            {{- include "gabion.resources" $s.resources | nindent 12 }}
          volumeMounts:
            - {name: gabion, mountPath: {{ $s.directory | trimSuffix "/" | quote }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: allowed-devices, mountPath: /etc/gabion/devices, readOnly: true}
      {{- end }}
      containers:
        - name: server
          {{- include "gabion.image" . | nindent 10 }}
          command:
            - bash
            - -euc
            - |
              {{- .Files.Get "files/start.sh" | trim | nindent 14 }}
            - gabion
          args:
            - --node=$(NODE_NAME)
            {{- if .Values.rackLabel }}
            {{- include "gabion.rack" . | nindent 12 }}
            {{- end }}
            {{- with $s.diskType }}
            - --disk-type={{ . }}
            {{- end }}
            {{- if $s.requireMounts }}
            - --require-mounts
            {{- end }}
            - --io-mode={{ $s.ioMode }}
            {{- with $s.checksumCache }}
            - --checksum-cache={{ . }}
            {{- end }}
            {{- if hasKey $s "scrubInterval" }}
            - --scrub-interval={{ $s.scrubInterval }}
            {{- end }}
            {{- if hasKey $s "corruptionLimit" }}
            - --corruption-limit={{ int64 $s.corruptionLimit }}
            {{- end }}
            {{- with dig "deleteRetention" "" $s | toString }}
            - --delete-retention={{ . }}
            {{- end }}
            {{- with dig "rebuildAfter" "" $s | toString }}
            - --rebuild-after={{ . }}
            {{- end }}
            {{- with $s.overcommitLimit }}
            - --overcommit-limit={{ int64 . }}
            {{- end }}
            {{- if (.Values.backups).secret }}
            - --backup-targets=/etc/gabion/backups/targets.yaml
            {{- end }}
            {{- if (.Values.backups).policies }}
            - --backup-policies=/etc/gabion/policies/policies.yaml
            {{- end }}
            - --default-replicas={{ $s.defaultReplicas }}
            - {{ printf "--listen=%s" .Values.listen | quote }}
            - --advertise={{ $s.storageNetwork | default "$(POD_IP)" }}
            {{- if $trust }}
            {{- include "gabion.trust.arg" . | nindent 12 }}
            - --tls=stored
            {{- if (.Values.tls).plainNBD }}
            - --plain-nbd
            {{- end }}
            {{- with (.Values.tls).certificateLifetime }}
            - --certificate-lifetime={{ . }}
            {{- end }}
            {{- if (.Values.tls).serverSecret }}
            - --tls-dir=/etc/gabion/tls
            {{- end }}
            {{- else }}
            - --insecure
            {{- end }}
            - --grace={{ sub $s.terminationGracePeriodSeconds 5 }}s
            {{- include "gabion.more" (list $s.extraArgs 12) }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: DIRECTORY
              value: {{ $s.directory | trimSuffix "/" | quote }}
            # Used to join, and to find the cluster again if all its addresses changed at once.
            {{- include "gabion.address" (dict "root" $ "name" "SERVERS" "key" "servers") | nindent 12 }}
            {{- include "gabion.address" (dict "root" $ "name" "MEMBERS" "key" "members") | nindent 12 }}
            {{- if include "gabion.autoScale" . }}
            - name: SCALED
              value: {{ .Release.Namespace }}/{{ $name }}
            {{- end }}
            {{- if $trust }}
            {{- include "gabion.trust.env" . | nindent 12 }}
            - name: TRUST
              value: /etc/gabion/trust
            {{- else if not .Values.insecure }}
            - name: JOIN_ONLY # only insecure: true may create a cluster without TLS
              value: "true"
            {{- end }}
            {{- include "gabion.more" (list $s.env 12) }}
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
                  {{- .Files.Get "files/started.sh" | trim | nindent 18 }}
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
          {{- include "gabion.securityContext" (list "gabion.security.server" $s.securityContext) | nindent 10 }}
          resources:
            {{- include "gabion.resources" $s.resources | nindent 12 }}
          volumeMounts:
            # Makes disks visible that the node mounts or remounts later.
            - {name: gabion, mountPath: {{ $s.directory | trimSuffix "/" | quote }}, mountPropagation: HostToContainer}
            - {name: shm, mountPath: /dev/shm}
            {{- if (.Values.backups).secret }}
            - {name: backups, mountPath: /etc/gabion/backups, readOnly: true}
            {{- end }}
            {{- if (.Values.backups).policies }}
            - {name: backup-policies, mountPath: /etc/gabion/policies, readOnly: true}
            {{- end }}
            {{- if $trust }}
            {{- include "gabion.trust.mount" . | nindent 12 }}
            - {name: trust, mountPath: /etc/gabion/trust, readOnly: true}
            {{- if (.Values.tls).serverSecret }}
            - {name: certificates, mountPath: /etc/gabion/tls, readOnly: true}
            {{- end }}
            {{- end }}
            {{- include "gabion.more" (list $s.extraVolumeMounts 12) }}
        {{- with $devices }}
        # Trims, grows, remounts and replaces the devices. It has no probe and outlasts all errors, so
        # the server neither waits for it nor becomes unready because of it.
        - name: keeper
          {{- include "gabion.image" $ | nindent 10 }}
          command: [gabion, disk, keeper, --no-follow]
          args:
            - --node=$(NODE_NAME)
            - --data=$(DIRECTORY)/data
            - --mounts=$(DIRECTORY)/disks
            {{- range . }}
            - {{ quote . }}
            {{- end }}
            - --allow-file=/etc/gabion/devices/allowed
            {{- if hasKey $s "trimInterval" }}
            - --trim-interval={{ $s.trimInterval }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: DIRECTORY
              value: {{ $s.directory | trimSuffix "/" | quote }}
          securityContext: {privileged: true, runAsUser: 0}
          resources:
            {{- if ($s.resources).limits }}
            limits: {cpu: 200m, memory: 256Mi} # also its requests, so that the pod can be Guaranteed
            {{- else }}
            requests: {cpu: 10m, memory: 32Mi}
            {{- end }}
          volumeMounts:
            - {name: gabion, mountPath: {{ $s.directory | trimSuffix "/" | quote }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: allowed-devices, mountPath: /etc/gabion/devices, readOnly: true}
        {{- end }}
      volumes:
        - name: gabion
          hostPath: {path: {{ $s.directory | trimSuffix "/" | quote }}, type: DirectoryOrCreate}
        - name: shm # for the checksum cache, which outlasts a killed server; the default of 64 MiB is too small
          emptyDir: {medium: Memory}
        {{- if $devices }}
        - name: dev
          hostPath: {path: /dev}
        - name: allowed-devices
          configMap: {name: {{ include "gabion.name" . }}-devices, optional: true}
        {{- end }}
        {{- with (.Values.backups).secret }}
        - name: backups # optional, so that a deleted Secret keeps no server from restarting
          secret: {secretName: {{ . | quote }}, optional: true, defaultMode: 256} # 0400
        {{- end }}
        {{- if (.Values.backups).policies }}
        - name: backup-policies
          configMap: {name: {{ include "gabion.name" . }}-backup-policies, optional: true}
        {{- end }}
        {{- if $trust }}
        {{- include "gabion.trust.volume" . | nindent 8 }}
        - name: trust
          configMap: {name: {{ include "gabion.name" . }}-trust, optional: true}
        {{- with (.Values.tls).serverSecret }}
        - name: certificates
          secret: {secretName: {{ . | quote }}, defaultMode: 256} # 0400
        {{- end }}
        {{- end }}
        {{- include "gabion.more" (list $s.extraVolumes 8) }}
{{- end }}
