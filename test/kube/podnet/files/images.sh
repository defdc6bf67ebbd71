#!/bin/sh
# Writes to the current directory the archives of the storage nodes' images, the image's files for
# the guest, and its gabion binary: images.sh IMAGE PROGRAMS SIDECAR-IMAGE...
set -eu
image=$1 programs=$2
shift 2
container=
trap '[ -z "$container" ] || buildah rm "$container" >/dev/null' EXIT

# commit writes the working container to an archive: commit FILE NAME ENTRYPOINT
commit() {
	buildah config --cmd '' --entrypoint "$3" "$container"
	buildah commit --quiet --rm "$container" "docker-archive:$1:$2" >/dev/null
	container=
}

buildah push --quiet "$image" docker-archive:gabion.tar:localhost/gabion-node:installed
container=$(buildah from --pull-never "$image")
root=$(buildah mount "$container")
cp "$root/usr/local/bin/gabion" .
mke2fs -q -t ext4 -O ^has_journal -d "$root" image.ext4 400M
commit pause.tar localhost/pause:test '["sleep", "infinity"]'
for sidecar; do
	program=${sidecar##*/}
	program=${program%:*}
	container=$(buildah from scratch)
	buildah add --quiet --chmod 755 "$container" "$programs/$program" /
	commit "$program.tar" "$sidecar" "[\"/$program\"]"
done
