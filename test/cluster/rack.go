package cluster

import (
	"fmt"
	"net/netip"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
)

// Switch connects racks. It lives in the caller's network namespace, which should be one of its
// own.
type Switch struct{ racks int }

// Rack is a network namespace with one link to a switch.
type Rack struct {
	Address string // of the rack's end
	port    string // the switch's end
	holder  *exec.Cmd
}

const (
	bridge = "switch"
	mac    = "02:00:00:00:00:01" // fixed, or the switch uses its lowest port's and changes it when that port is cut
	nobody = "nobody"            // a bridge that nothing else is connected to
)

// NewSwitch makes a switch that the caller's namespace is connected to.
func NewSwitch() (*Switch, error) {
	return new(Switch), ip(0,
		"link set lo up",
		"link add "+bridge+" address "+mac+" type bridge", "addr add "+address(0)+"/24 dev "+bridge, "link set "+bridge+" up",
		"link add "+nobody+" type bridge", "link set "+nobody+" up")
}

func address(n int) string { return netip.AddrFrom4([4]byte{10, 77, 0, byte(1 + n)}).String() }

// Rack makes a namespace that is connected to the switch. Close ends it.
func (s *Switch) Rack() (*Rack, error) {
	s.racks++
	r := &Rack{Address: address(s.racks), port: fmt.Sprint("port", s.racks), holder: exec.Command("sleep", "infinity")}
	r.holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := r.holder.Start(); err != nil {
		return nil, err
	}
	err := ip(0, fmt.Sprintf("link add %s type veth peer name uplink netns %d", r.port, r.Namespace()), "link set "+r.port+" up master "+bridge)
	if err == nil {
		err = ip(r.Namespace(), "link set lo up", "link set uplink up", "addr add "+r.Address+"/24 dev uplink")
	}
	if err != nil {
		r.Close()
		return nil, err
	}
	return r, nil
}

// Namespace is a process that is in the rack's network namespace.
func (r *Rack) Namespace() int { return r.holder.Process.Pid }

// Cut silently drops all packets to and from the rack. The link stays up.
func (r *Rack) Cut() error { return ip(0, "link set "+r.port+" master "+nobody) }

// Mend undoes Cut.
func (r *Rack) Mend() error { return ip(0, "link set "+r.port+" master "+bridge) }

// CutPorts is like Cut, but drops only packets that the rack sends to or from the given TCP ports.
func (r *Rack) CutPorts(ports ...int) error { return r.rules("add", ports) }

// MendPorts undoes CutPorts.
func (r *Rack) MendPorts(ports ...int) error { return r.rules("del", ports) }

func (r *Rack) rules(do string, ports []int) error {
	var commands []string
	for _, port := range ports {
		for _, end := range []string{"sport", "dport"} {
			commands = append(commands, fmt.Sprintf("rule %s ipproto tcp %s %d blackhole", do, end, port))
		}
	}
	return ip(r.Namespace(), commands...)
}

// Close ends the namespace, once no server is left in it.
func (r *Rack) Close() {
	_ = r.holder.Process.Kill()
	_ = r.holder.Wait()
}

// ip runs a batch of ip(8) commands in the network namespace of a process, or in the caller's if
// the process id is 0.
func ip(namespace int, commands ...string) error {
	args := inNamespace(namespace, []string{"ip", "-batch", "-"})
	run := exec.Command(args[0], args[1:]...)
	run.Stdin = strings.NewReader(strings.Join(commands, "\n"))
	if out, err := run.CombinedOutput(); err != nil {
		return fmt.Errorf("ip: %w: %s: %q", err, out, commands)
	}
	return nil
}

// inNamespace is a command line that runs another one in the network namespace of a process, under
// the same process id.
func inNamespace(namespace int, args []string) []string {
	if namespace == 0 {
		return args
	}
	return append([]string{"nsenter", "--net", "--target", strconv.Itoa(namespace), "--"}, args...)
}
