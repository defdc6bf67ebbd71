apiVersion: v1
kind: Namespace
metadata:
  name: gabion
  labels:
    pod-security.kubernetes.io/enforce: privileged # the node plugin mounts; servers use host disks
