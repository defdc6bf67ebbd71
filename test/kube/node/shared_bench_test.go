package node_test

import (
	"fmt"
	"slices"
	"strconv"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

// plainServer defines the shell function serve. It runs the kernel's NFS server for a directory in
// the node's own network, with the settings of an exporter.
const plainServer = `serve() {
	mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd
	cd /proc/fs/nfsd; echo 0 >threads
	echo nfsd 10.77.0.12 4102444800 bench >/proc/net/rpc/auth.unix.ip/channel
	echo bench $1 4102444800 9218 65534 65534 0 >/proc/net/rpc/nfsd.export/channel
	printf '%s\n' "bench 1 \\x00000000 4102444800 $1" >/proc/net/rpc/nfsd.fh/channel
	echo -2 -3 +4 -4.0 >versions; echo 1048576 >max_block_size; echo 10 >nfsv4gracetime
	echo tcp 2049 >portlist; echo 16 >threads
}`

// workloads run in the current directory, in this order.
var workloads = [][2]string{
	{"write", "dd if=/dev/zero of=file bs=1M count=128 conv=fsync,notrunc status=none"},
	{"read", "dd if=file of=/dev/null bs=4M iflag=direct status=none"},
	{"files", "for i in $(seq 200); do echo >small$i; done; rm small*"},
}

// BenchmarkShared compares a ReadWriteMany claim with the same NFS server on a local directory, and
// on a ReadWriteOnce claim. The server is on vm-a, and the client on vm-b.
func BenchmarkShared(b *testing.B) {
	s := newSharedSpace(b, "gabion", "512Mi", "vm-a")
	s.claim("volume", "512Mi")
	server, client := script("vm-a", "cat >/tmp/serve <<'END'\n"+plainServer+"\nEND\nexec sleep infinity", "volume"), script("vm-b", "exec sleep infinity", "data")
	server.Volumes = append(server.Volumes, corev1.Volume{Name: "local", VolumeSource: corev1.VolumeSource{EmptyDir: &corev1.EmptyDirVolumeSource{}}})
	server.Containers[0].VolumeMounts = append(server.Containers[0].VolumeMounts, corev1.VolumeMount{Name: "local", MountPath: "/local"})
	for name, p := range map[string]corev1.PodSpec{"server": server, "client": client} {
		p.Containers[0].SecurityContext = &corev1.SecurityContext{Privileged: new(true)}
		s.pod(name, p)
	}
	s.comes("server", corev1.PodRunning)
	s.comes("client", corev1.PodRunning)
	measure := func(what, dir string) (medians []float64) {
		s.run("client", "cd "+dir+"; "+workloads[0][1]) // waits for the grace period, and allocates
		for _, w := range workloads {
			var seconds []float64
			for range 5 {
				took, err := strconv.ParseFloat(s.run("client", "cd "+dir+"; began=$(date +%s%N); "+w[1]+"; echo $(($(date +%s%N) - began))"), 64)
				s.check(err)
				seconds = append(seconds, took/1e9)
			}
			slices.Sort(seconds)
			medians = append(medians, seconds[2])
			s.done("%s, %s: %.2f s", what, w[0], seconds)
		}
		return medians
	}
	plain := func(dir string) []float64 {
		s.run("server", ". /tmp/serve; serve "+dir)
		s.run("client", "mount -i -t nfs4 -o vers=4.2,addr=10.77.0.11 10.77.0.11:/ /mnt")
		defer s.run("server", "echo 0 >/proc/fs/nfsd/threads")
		defer s.run("client", "umount /mnt")
		return measure("NFS on "+dir, "/mnt")
	}
	local, volume, shared := plain("/local"), plain("/volume"), measure("the claim", "/data")
	for i, w := range workloads {
		b.ReportMetric(local[i]/shared[i], fmt.Sprint(w[0], "/local"))
		b.ReportMetric(volume[i]/shared[i], fmt.Sprint(w[0], "/volume"))
	}
}
