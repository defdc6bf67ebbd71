# The guest's node.sh sources this file. An emulated processor takes minutes to import the image, so
# the image's files replace the one layer of the guest's own images.
for layer in /data/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/*/fs; do
	umount "$layer" # a peer of /, to which a mount on top would propagate
	mount -t ext4 -o loop,ro /gabion/bin/image.ext4 "$layer"
done
ctr -n k8s.io images tag localhost/gabion-node:test localhost/gabion-node:installed localhost/gabion-node:upgraded >/dev/null
flags="--cluster-dns=10.96.0.10 --cluster-domain=cluster.local"
