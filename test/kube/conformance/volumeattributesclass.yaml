apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: gabion}
driverName: csi.gabion.dev
parameters: {iops: "3000", throughput: "125", replicas: "2"}
