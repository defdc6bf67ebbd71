package cluster

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
)

// Switch connects racks. It lives in the caller's network namespace, which should be one of its
// own.
type Switch struct {
	// Jumbo gives the racks that are made afterwards an MTU of 9000. They then send single frames,
	// because a virtual link passes a batch of segments whatever their size.
	Jumbo bool

	racks int
}

// Rack is a network namespace with one link to a switch.
type Rack struct {
	Address string // of the rack's end
	port    string // the switch's end
	holder  *os.Process
}

// RackOf describes a namespace that a process holds, and that is not connected to a Switch.
func RackOf(holder *os.Process, address string) *Rack { return &Rack{Address: address, holder: holder} }

const (
	bridge = "switch"
	subnet = "10.77.0.0/24"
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
	holder := exec.Command("sleep", "infinity")
	holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := holder.Start(); err != nil {
		return nil, err
	}
	r := &Rack{Address: address(s.racks), port: fmt.Sprint("port", s.racks), holder: holder.Process}
	err := ip(0, fmt.Sprintf("link add %s type veth peer name uplink netns %d", r.port, r.Namespace()), "link set "+r.port+" up master "+bridge)
	if err == nil {
		err = ip(r.Namespace(), "link set lo up", "link set uplink up", "addr add "+r.Address+"/24 dev uplink",
			"route replace "+subnet+" dev uplink congctl cubic") // Linux's default, whatever this machine's is
	}
	if err == nil && s.Jumbo {
		const jumbo = " mtu 9000 gso_max_segs 1"
		err = errors.Join(ip(0, "link set "+r.port+jumbo, "link set "+bridge+jumbo), ip(r.Namespace(), "link set uplink"+jumbo))
	}
	if err != nil {
		r.Close()
		return nil, err
	}
	return r, nil
}

// Namespace is a process that is in the rack's network namespace.
func (r *Rack) Namespace() int { return r.holder.Pid }

// Cut silently drops all packets to and from the rack. The link stays up.
func (r *Rack) Cut() error { return ip(0, "link set "+r.port+" master "+nobody) }

// Heal undoes Cut.
func (r *Rack) Heal() error { return ip(0, "link set "+r.port+" master "+bridge) }

// CutPath silently drops the packets between two racks. Both still reach all others.
func (r *Rack) CutPath(to *Rack) error {
	const astray = " dev uplink lladdr 02:00:00:00:00:02 nud permanent" // no link has this address
	return errors.Join(ip(r.Namespace(), "neigh replace "+to.Address+astray), ip(to.Namespace(), "neigh replace "+r.Address+astray))
}

// HealPath undoes CutPath.
func (r *Rack) HealPath(to *Rack) error {
	return errors.Join(ip(r.Namespace(), "neigh del "+to.Address+" dev uplink"), ip(to.Namespace(), "neigh del "+r.Address+" dev uplink"))
}

// Limit lets the link carry so many bytes per second in each direction, headers included. Each end
// buffers 20 ms, and drops the rest. A rate of 0 ends the limit.
func (r *Rack) Limit(rate int64) error {
	qdisc := "pfifo"
	if rate > 0 {
		qdisc = fmt.Sprintf("tbf rate %dbps burst %d latency 20ms", rate, max(rate/250, 20_000))
	}
	return errors.Join(batch("tc", 0, "qdisc replace dev "+r.port+" root "+qdisc),
		batch("tc", r.Namespace(), "qdisc replace dev uplink root "+qdisc))
}

// Trickle queues the packets of 2 KiB or more to one of the rack's TCP ports, and passes so many bytes
// per second. Connections and small requests still work. It needs Switch.Jumbo, and Limit(0) ends it.
func (r *Rack) Trickle(port int, rate int64) error {
	filter := "filter add dev " + r.port + " parent 1: protocol ip "
	return batch("tc", 0, "qdisc replace dev "+r.port+" root handle 2: pfifo", "qdisc replace dev "+r.port+" root handle 1: htb",
		fmt.Sprintf("class add dev %s parent 1: classid 1:1 htb rate %dbps quantum 9000", r.port, rate),
		filter+"prio 1 u32 match u16 0 0xf800 at 2 flowid 1:0", // by the IP header's length field
		filter+fmt.Sprintf("prio 2 u32 match ip dport %d 0xffff flowid 1:1", port))
}

// SetPortMTU makes the switch's port silently drop larger frames, in both directions. The rack keeps
// its own MTU; see Switch.Jumbo.
func (r *Rack) SetPortMTU(mtu int) error {
	return ip(0, fmt.Sprintf("link set %s mtu %d", r.port, mtu))
}

// CutPorts is like Cut, but drops only packets that the rack sends to or from the given TCP ports.
func (r *Rack) CutPorts(ports ...int) error { return r.rules("add", ports) }

// HealPorts undoes CutPorts.
func (r *Rack) HealPorts(ports ...int) error { return r.rules("del", ports) }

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
	_ = r.holder.Kill()
	_, _ = r.holder.Wait()
}

func ip(namespace int, commands ...string) error { return batch("ip", namespace, commands...) }

// batch runs commands of ip(8) or tc(8) in the network namespace of a process, or in the caller's
// if the process id is 0.
func batch(tool string, namespace int, commands ...string) error {
	args := inNamespace(namespace, []string{tool, "-batch", "-"})
	run := exec.Command(args[0], args[1:]...)
	run.Stdin = strings.NewReader(strings.Join(commands, "\n"))
	if out, err := run.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s: %q", tool, err, out, commands)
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
