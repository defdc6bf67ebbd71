apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.gabion.dev
  labels:
    {{- include "gabion.labels" (dict "root" $ "component" "driver") | nindent 4 }}
spec:
  attachRequired: true
  podInfoOnMount: false
  storageCapacity: true # the scheduler skips racks without capacity
  fsGroupPolicy: File
  seLinuxMount: true # the kubelet may mount with context= instead of relabelling every file
  volumeLifecycleModes: [Persistent]
