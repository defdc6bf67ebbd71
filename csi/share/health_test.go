package share

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/share/tunnel"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestClientReportsTheExportersProblem(t *testing.T) {
	v := &volume{state: &metapb.ShareState{Outage: "Node a cannot export it: " + errStopped.Error()}}
	v.relay = testkit.Must(tunnel.Listen(netip.MustParseAddrPort("127.0.0.1:0"), &v.links, func() {}))
	defer v.relay.Close()
	if h, _, message := v.health(); h != waiting || !strings.Contains(message, v.state.GetOutage()) {
		t.Errorf("the health is %d: %s", h, message)
	}
}
