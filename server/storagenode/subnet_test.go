package storagenode

import (
	"net"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestAddressInSubnet(t *testing.T) {
	var own []net.Addr
	for _, cidr := range []string{"127.0.0.1/8", "10.1.0.100/32", "10.3.0.3/32", "192.0.2.7/24", "10.1.0.7/24", "10.1.0.8/24", "fe80::7/64", "fd00::7/64"} {
		ip, n, err := net.ParseCIDR(cidr)
		testkit.Check(t, err)
		own = append(own, &net.IPNet{IP: ip, Mask: n.Mask})
	}
	for _, c := range []struct{ subnet, listen, want, says string }{
		{"10.1.0.0/16", "0.0.0.0", "10.1.0.7", ""},
		{" 10.1.0.9/24 ", "::", "10.1.0.7", ""},
		{"10.3.0.0/16", "0.0.0.0", "10.3.0.3", ""},
		{"::/0", "::", "fd00::7", ""},
		{"10.1.0.0/16", "10.1.0.8", "10.1.0.8", ""},
		{"10.1.0.0/16", "127.0.0.1", "", "use --listen 0.0.0.0"},
		{"10.1.0.0/16", "localhost", "", "use --listen 0.0.0.0"},
		{"10.2.0.0/16", "0.0.0.0", "", "only 127.0.0.1, 10.1.0.100"},
		{"10.1.0.0/16,10.2.0.0/16", "0.0.0.0", "", "one subnet"},
	} {
		got, err := addressInSubnet(c.subnet, c.listen, own)
		if got != c.want || (err == nil) != (c.says == "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
	}
}
