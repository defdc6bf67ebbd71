apiVersion: v2
name: gabion
description: Replicated, thin-provisioned block volumes from the disks of ordinary Linux machines
type: application
version: 0.6.0
appVersion: 0.6.0 # the image tag, unless image.tag is set
kubeVersion: ">=1.27.0-0"
home: https://github.com/gabion-storage/gabion
sources: [https://github.com/gabion-storage/gabion]
keywords: [storage, csi, block, nbd]
