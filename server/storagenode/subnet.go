package storagenode

import (
	"fmt"
	"net"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
)

// addressInSubnet selects the address to advertise among this host's own. It takes the first in the
// subnet, since the kernel lists an interface's primary address first. An address with a full mask
// (/32 or /128) comes last, because virtual IPs that move between hosts usually have one.
func addressInSubnet(cidr, listen string, own []net.Addr) (string, error) {
	_, subnet, err := net.ParseCIDR(strings.TrimSpace(cidr))
	if err != nil {
		return "", process.Usagef("--advertise %.60q: must be a host, or one subnet such as 10.1.0.0/16", cidr)
	}
	if ip := net.ParseIP(listen); !ip.IsUnspecified() {
		if !subnet.Contains(ip) {
			return "", process.Usagef("--listen %s is outside the subnet of --advertise, %s: use --listen 0.0.0.0, or an address in that subnet", listen, subnet)
		}
		return listen, nil
	}
	var fullMask string
	var others []string
	for _, address := range own {
		n, ok := address.(*net.IPNet)
		if !ok || n.IP.IsLinkLocalUnicast() {
			continue
		}
		switch ones, bits := n.Mask.Size(); {
		case !subnet.Contains(n.IP):
			others = append(others, n.IP.String())
		case ones < bits:
			return n.IP.String(), nil
		case fullMask == "":
			fullMask = n.IP.String()
		}
	}
	if fullMask == "" { // not a usage error: the interface may come up before the next start
		return "", fmt.Errorf("%w: this machine has no address in the subnet of --advertise, %s, only %.300s: configure its storage network",
			block.ErrUnavailable, subnet, strings.Join(others, ", "))
	}
	return fullMask, nil
}
