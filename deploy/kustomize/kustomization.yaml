# Installs the chart without Helm: kubectl apply -k deploy/kustomize. Customise it with an overlay.
# No image is published, so the overlay's `images` must replace localhost/gabion-node with yours.
# An overlay that changes the number of servers must also change the ConfigMap gabion-addresses.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, gabion.yaml]
