package lab

// runtimePrograms run the containers of a kubelet. They are statically linked, because a VM lacks
// the host's libraries.
var runtimePrograms = module{dir: "cri", cgo: true, builds: [][]string{{
	"-tags", "seccomp netgo osusergo static_build no_btrfs no_devmapper no_zfs no_aufs",
	"-ldflags", "-s -w -extldflags -static -X github.com/containerd/containerd/v2/version.Version=v2.2.9",
	"github.com/containerd/containerd/v2/cmd/containerd",
	"github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2",
	"github.com/containerd/containerd/v2/cmd/ctr",
	"github.com/opencontainers/runc",
}}}

// Runtime returns the directory of the container runtime's programs: see build.
func Runtime() (string, error) { return runtimePrograms.build() }
