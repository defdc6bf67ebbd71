#!/bin/sh
# Makes the machine a node of Kubernetes: node.sh NAME RACK ADDRESS API-SERVER KUBELET-PORT
set -eu
name=$1 rack=$2 address=$3 api=$4 port=$5
PATH=$PATH:/gabion/bin
say() { echo "node: $(cut -d' ' -f1 /proc/uptime) s: $*"; }

hostname "$name"
echo "127.0.0.1 localhost $name" >/etc/hosts
touch /etc/resolv.conf
modprobe -a overlay loop
rm -rf /data/containerd
containerd --config /gabion/bin/containerd.toml >/var/log/containerd.log 2>&1 &
cp /gabion/bin/gabion /usr/local/bin/
cat >/etc/kubeconfig <<-END
	clusters: [{name: lab, cluster: {server: "https://$api", insecure-skip-tls-verify: true}}]
	users: [{name: kubelet, user: {token: kubelet-$name}}]
	contexts: [{name: lab, context: {cluster: lab, user: kubelet}}]
	current-context: lab
END
until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done
ctr -n k8s.io images import /gabion/bin/images.tar >/dev/null
say "containerd runs"

# The images have one layer, which is empty: this machine's files take its place.
for layer in /data/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/*/fs; do mount --bind / "$layer"; done

flags=
[ ! -e /gabion/bin/prepare.sh ] || . /gabion/bin/prepare.sh

while true; do
	kube kubelet $flags --config=/gabion/bin/kubelet.yaml --kubeconfig=/etc/kubeconfig --port="$port" --hostname-override="$name" \
		--node-ip="$address" --node-labels="topology.kubernetes.io/zone=$rack" >>/var/log/kubelet.log 2>&1 || true
	say "the kubelet ended"
done
