# Builds two images with the same static binary. The node image, which the Helm chart uses for all
# its pods, adds file system tools and CA certificates to Debian. `make image` builds it, as does:
#
#   docker build --target node --build-arg VERSION=$(git describe --tags --always) -t gabion-node .
#
# See docs/install/hosts.md for the node plugin's requirements on its host.
#
# The server image (the default) has an empty base. The server stores its state in the --data and
# --disk directories, so mount both. It runs as user 65532, which must own them.
#
#   docker build --build-arg VERSION=$(git describe --tags --always) -t gabion .
#   docker run --network host -v /var/lib/gabion:/data -v /mnt/disk1:/disks/1 gabion \
#     server --node n1 --rack r1 --data /data --disk /disks/1 --listen 127.0.0.1 --bootstrap
#
# The CLI on the host then needs `--credentials /var/lib/gabion/tls/credentials.pem`.

ARG GO_IMAGE=docker.io/library/golang:1.27-bookworm
ARG BASE_IMAGE=docker.io/library/debian:bookworm-slim

FROM ${GO_IMAGE} AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG VERSION
ENV CGO_ENABLED=0
RUN go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=${VERSION}" -o /gabion ./cmd/gabion

# `make packages` checks that this image has every program that the plugin and the chart call.
FROM ${BASE_IMAGE} AS node
RUN apt-get update \
	&& apt-get install -y --no-install-recommends e2fsprogs xfsprogs util-linux mount kmod cryptsetup-bin dmsetup ca-certificates \
	&& rm -rf /var/lib/apt/lists/* /var/cache/apt/*
COPY --from=build /gabion /usr/local/bin/gabion
ENTRYPOINT ["gabion", "csi", "--mode", "node"]

FROM scratch AS server
COPY --from=build /gabion /gabion
# for backups to S3 over HTTPS
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
USER 65532:65532
# metadata, raft, replicas, NBD, metrics
EXPOSE 7400 7401 7402 10809 7480
ENTRYPOINT ["/gabion"]
