apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: gabion}
provisioner: csi.gabion.dev
allowVolumeExpansion: true
volumeBindingMode: Immediate # some tests skip a class that waits, and the others set their own mode
