package crowd

import (
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// timeout limits every wait. It is generous because the machine may be busy.
const timeout = time.Minute

// AwaitTrunks waits until all volumes advance while a trunk carries writes to each of the servers.
// A trunk is a connection that sends over twice what the busiest volume writes. A count of
// connections would not do, because an unused trunk stays open.
func (c *Crowd) AwaitTrunks(t testing.TB, to ...*cluster.Server) {
	t.Helper()
	for _, s := range to {
		testkit.Succeeds(t, timeout, func() error {
			writes, sent := c.writes(), sentTo(t, s)
			c.Advance(t)
			var connection, volume int64
			for address, n := range sentTo(t, s) {
				connection = max(connection, n-sent[address])
			}
			for i, n := range c.writes() {
				volume = max(volume, (n-writes[i])*rig.BlockSize)
			}
			if connection <= 2*volume {
				return fmt.Errorf("no trunk to %s is in use: the busiest connection sent %d bytes, and the busiest volume wrote %d", s.Node, connection, volume)
			}
			t.Logf("a trunk to %s carries %.1f times the busiest volume's writes", s.Node, float64(connection)/float64(volume))
			return nil
		})
	}
}

var socketLine = regexp.MustCompile(`^\d+\s+\d+\s+\S+\s+(\S+).* bytes_received:(\d+)`)

// sentTo returns the bytes that each connection has sent to a replica port, by source address.
func sentTo(t testing.TB, s *cluster.Server) map[string]int64 {
	t.Helper()
	testkit.Need(t, "ss")
	args := []string{"ss", "--no-header", "--oneline", "--tcp", "--numeric", "--info",
		"state", "established", "src", fmt.Sprintf("%s:%d", s.Host(), s.Ports.Replica)}
	if s.In != nil {
		args = append([]string{"nsenter", "--net", "--target", strconv.Itoa(s.In.Namespace()), "--"}, args...)
	}
	out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).Output()
	testkit.Check(t, err)
	sent := map[string]int64{}
	for line := range strings.Lines(string(out)) {
		if m := socketLine.FindStringSubmatch(line); m != nil {
			sent[m[1]], err = strconv.ParseInt(m[2], 10, 64)
			testkit.Check(t, err)
		}
	}
	return sent
}
