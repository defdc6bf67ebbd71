# Builds two images with the same static binary. The server image (the default) has an empty base.
# The CSI node plugin image adds the file system tools. The server stores its state in the --data
# and --disk directories, so mount both.
#
#   docker build --build-arg VERSION=$(git describe --tags --always) -t gabion .
#   docker run --network host -v /var/lib/gabion:/data -v /mnt/disk1:/disks/1 gabion \
#     server --node n1 --rack r1 --data /data --disk /disks/1 --listen 127.0.0.1 --bootstrap
#
# The server runs as user 65532, which must own both directories.
#
#   docker build --target node -t gabion-node .
#
# See docs/host-requirements.md for the node plugin's requirements on its host.

FROM golang:1.26-bookworm AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG VERSION=unknown
ENV CGO_ENABLED=0
RUN go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=${VERSION}" -o /gabion ./cmd/gabion

# The node plugin executes only blkid, blockdev, mount, mkfs, fsck, the resize tools, cryptsetup and
# dmsetup. The Helm chart runs everything in this image, and also uses its bash and modprobe.
FROM debian:bookworm-slim AS node
RUN apt-get update \
	&& apt-get install -y --no-install-recommends e2fsprogs xfsprogs util-linux mount kmod cryptsetup-bin dmsetup \
	&& rm -rf /var/lib/apt/lists/*
COPY --from=build /gabion /usr/local/bin/gabion
ENTRYPOINT ["gabion", "csi", "--mode", "node"]

FROM scratch AS server
COPY --from=build /gabion /gabion
USER 65532:65532
# metadata, raft, replicas, NBD, metrics
EXPOSE 7400 7401 7402 10809 7480
ENTRYPOINT ["/gabion"]
