apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: gabion-rack}
provisioner: csi.gabion.dev
volumeBindingMode: WaitForFirstConsumer # Kubernetes tracks capacity only for such classes
parameters: {access: rack, replicas: "1"} # the lab has one server in each rack
