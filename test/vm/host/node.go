package host

import (
	"fmt"
	"strings"
)

// A guest that is a node among others has the emulator's own network: it reaches whatever the
// emulator's process does, and is reached at the ports that the emulator forwards.
const joinNetwork = "modprobe virtio_net; ip link set eth0 up; ip addr add 10.0.2.15/24 dev eth0; ip route add default via 10.0.2.2; "

// Node is the command line of a boot that runs one shell script, in which there are no double
// quotes, and ends with it. Its output is that of the script. The given TCP ports are forwarded to
// the guest. It uses the host's clock, as the nodes around it do. Killing it is a power failure.
// The memory is in MiB.
func (m *Machine) Node(memory, cpus int, ports []int, script string) []string {
	var forward strings.Builder
	for _, port := range ports {
		fmt.Fprintf(&forward, ",hostfwd=tcp::%[1]d-:%[1]d", port)
	}
	return append(m.command(hostTime, memory, cpus, fmt.Sprintf("GABION_RUN=%q", joinNetwork+script)),
		"-netdev", "user,id=network"+forward.String(), "-device", "virtio-net-pci,netdev=network,romfile=",
		"-chardev", "stdio,id=console,signal=off", "-serial", "chardev:console")
}
