package nbd_test

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
)

// More clients connect at once than may be half-open. Each of them is served.
func TestBurstOfHandshakes(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.MaxHandshakes, c.HandshakeTimeout = 4, 10*time.Minute })
	clients := make([]net.Conn, 64)
	for i := range clients {
		nc, err := net.Dial("tcp", s.tcp)
		testkit.Check(t, err)
		defer nc.Close()
		clients[i] = nc
	}
	const greeting, optionReply = 18, 20
	for i, nc := range clients {
		_, err := nc.Write(handshakeBytes("v", false))
		if err == nil {
			_, err = io.ReadFull(nc, make([]byte, greeting+optionReply))
		}
		if err != nil {
			t.Fatalf("client %d: %v", i, err)
		}
	}
}
