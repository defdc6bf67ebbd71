package cluster_test

import (
	"bytes"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	markerName = "marker-volume-name"
	markerData = "marker-user-data"
)

// A volume's name and data cross every port. A capture shows them without TLS, and not with it.
func TestNoSecretLeavesATLSCluster(t *testing.T) {
	if !ownNetwork(t) {
		return
	}
	system(t, "ip", "link", "set", "lo", "up")
	t.Run("plain control", func(t *testing.T) {
		r, traffic := writeMarkers(t, rig.Spec{})
		primary, relay := r.Servers[0].Ports, r.Servers[1].Ports
		for port, marker := range map[int]string{
			relay.NBD: markerData, primary.NBD: markerData, relay.Replica: markerData, r.Servers[2].Ports.Replica: markerData,
			relay.Metadata: markerName, primary.Metadata: markerName, r.follower(t).Ports.Raft: markerName,
		} {
			if !bytes.Contains(traffic[port], []byte(marker)) {
				t.Errorf("the capture of port %d lacks %s", port, marker)
			}
		}
	})
	t.Run("TLS", func(t *testing.T) {
		r, traffic := writeMarkers(t, rig.Spec{TLS: true})
		secrets := r.secrets(t)
		for _, s := range r.Servers {
			_, metrics, err := s.Get(t.Context(), "/metrics")
			testkit.Check(t, err)
			arguments, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", s.PID()))
			testkit.Check(t, err)
			secrets.absentFrom(t, "the metrics", metrics)
			secrets.absentFrom(t, "the arguments", string(arguments))
			secrets.absentFrom(t, "the events", cli(t, s, "events"))
			secrets.absentFrom(t, "the log", s.Log())
		}
		secrets["the volume's name"], secrets["the volume's data"] = []byte(markerName), []byte(markerData)
		for port, payload := range traffic {
			secrets.absentFrom(t, fmt.Sprint("the traffic to port ", port), string(payload))
		}
	})
}

// sessionAt opens a volume at one server, over TLS if the server has it. It does not reconnect.
func sessionAt(t *testing.T, s *cluster.Server, u cluster.URIs) *client.Client {
	t.Helper()
	target := client.Target{Network: "tcp", Address: portAddress(s, s.Ports.NBD), Export: u.Export(), TLS: dialAs(s)}
	c, err := client.Dial(t.Context(), target, client.Config{})
	testkit.Check(t, err)
	t.Cleanup(c.Abort)
	return c
}

// writeMarkers forms a cluster, and writes and reads three replicas through a relay on the second
// server. It returns all traffic, from the bootstrap on.
func writeMarkers(t *testing.T, spec rig.Spec) (*racks, map[int][]byte) {
	captured := captureTCP(t)
	spec.Flags = []string{"--log-level", "debug"}
	r := startWithVolume(t, "16MiB", spec)
	r.uris = volume(t, r.Servers[1], markerName, "16MiB", "--replicas", "3", "--rack", "r1")
	testkit.Check(t, sessionAt(t, r.Servers[0], r.uris).WriteDurable(page(1), 0))
	r.whole(t)
	cli(t, r.Servers[0], "volume", "move", markerName, "--to", "n1")
	relayed, data := sessionAt(t, r.Servers[1], r.uris), bytes.Repeat([]byte(markerData), 4096)
	testkit.Check(t, relayed.WriteDurable(data, 0))
	back := make([]byte, len(data))
	if _, err := relayed.ReadAt(back, 0); err != nil || !bytes.Equal(back, data) {
		t.Fatalf("the marker was not read back: %v", err)
	}
	r.whole(t)
	return r, captured()
}

// captureTCP records the test's own network namespace in a socket buffer. The result returns the
// payloads so far, by destination port.
func captureTCP(t *testing.T) (captured func() map[int][]byte) {
	ipv4 := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_IP))
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(ipv4))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = unix.Close(fd) })
	testkit.Check(t, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 256*mib))
	return func() map[int][]byte {
		traffic, packet := map[int][]byte{}, make([]byte, 1<<17)
		for n, err := unix.Read(fd, packet); !errors.Is(err, unix.EAGAIN); n, err = unix.Read(fd, packet) {
			testkit.Check(t, err)
			if protocol, segment := packet[9], packet[packet[0]&0xf*4:n]; protocol == unix.IPPROTO_TCP {
				port := int(binary.BigEndian.Uint16(segment[2:]))
				traffic[port] = append(traffic[port], segment[segment[12]>>4*4:]...)
			}
		}
		stats, err := unix.GetsockoptTpacketStats(fd, unix.SOL_PACKET, unix.PACKET_STATISTICS)
		if err != nil || stats.Drops > 0 || len(traffic) == 0 {
			t.Fatalf("the capture is incomplete: %+v, %v", stats, err)
		}
		return traffic
	}
}

// secretSet holds secrets by their description.
type secretSet map[string][]byte

// secrets returns the attachment token, the join tokens and the servers' private keys.
func (r *racks) secrets(t *testing.T) secretSet {
	lastPart := func(token string) []byte {
		secret, err := base64.RawURLEncoding.DecodeString(token[strings.LastIndexAny(token, "./")+1:])
		testkit.Check(t, err)
		return secret
	}
	set := secretSet{"the attachment token": lastPart(r.uris.Export()), "a key file": []byte("PRIVATE KEY")}
	for _, s := range r.Servers {
		if s.Token != "" {
			set["the join token of "+s.Node] = lastPart(s.Token)
		}
		text, err := os.ReadFile(filepath.Join(s.Dir, "data", "tls", "keys.pem"))
		testkit.Check(t, err)
		for b, rest := pem.Decode(text); b != nil; b, rest = pem.Decode(rest) {
			key, err := x509.ParsePKCS8PrivateKey(b.Bytes)
			if signing, ok := key.(*ecdsa.PrivateKey); ok {
				key, err = signing.ECDH()
			}
			testkit.Check(t, err)
			private := key.(*ecdh.PrivateKey)
			set[fmt.Sprintf("the %s key of %s", private.Curve(), s.Node)] = private.Bytes()
		}
	}
	return set
}

func (set secretSet) absentFrom(t *testing.T, place, text string) {
	t.Helper()
	for name, secret := range set {
		for _, form := range []string{
			string(secret), hex.EncodeToString(secret), fmt.Sprint(secret), fmt.Sprintf("%q", secret),
			base64.RawStdEncoding.EncodeToString(secret), base64.RawURLEncoding.EncodeToString(secret),
		} {
			if strings.Contains(text, form) {
				t.Errorf("%s appears in %s", name, place)
			}
		}
	}
}
