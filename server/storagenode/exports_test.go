package storagenode

import (
	"context"
	"errors"
	"net"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/server/replica"
)

func TestOnThisHost(t *testing.T) {
	for _, c := range []struct {
		address net.Addr
		want    bool
	}{
		{&net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}, true},
		{&net.TCPAddr{IP: net.IPv4(127, 8, 7, 6), Port: 1}, true},
		{&net.TCPAddr{IP: net.IPv6loopback, Port: 1}, true},
		{&net.TCPAddr{IP: net.ParseIP("::ffff:127.0.0.1"), Port: 1}, true},
		{&net.UnixAddr{Name: "", Net: "unix"}, true},
		{&net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 1}, false}, // reserved for documentation
		{&net.TCPAddr{IP: net.ParseIP("2001:db8::1"), Port: 1}, false},
	} {
		if got, err := onThisHost(c.address); err != nil || got != c.want {
			t.Errorf("%v: %t, %v", c.address, got, err)
		}
	}
	own, err := net.InterfaceAddrs()
	testkit.Check(t, err)
	for _, a := range own {
		if n, ok := a.(*net.IPNet); ok {
			if here, err := onThisHost(&net.TCPAddr{IP: n.IP, Port: 1}); err != nil || !here {
				t.Errorf("%v is not here: %v", n.IP, err)
			}
		}
	}
}

type (
	anyExport   struct{ nbd.Exports }
	idleDevice  struct{ block.Device }
	localClient struct{ block.Stream }
)

func (anyExport) Open(context.Context, string, block.Stream) (block.Device, error) {
	return idleDevice{}, nil
}
func (idleDevice) Disconnect()           {}
func (localClient) RemoteAddr() net.Addr { return &net.UnixAddr{Net: "unix"} }

func TestLocalDevicesAndNewBufferedDisksExcludeEachOther(t *testing.T) {
	const export = "volume/token/1/1"
	s := diskSet{environment: &environment{}}
	guard := localDeviceGuard{anyExport{}, func() []replica.Report { return nil }, &s.localDevices}
	d, err := guard.Open(t.Context(), export, localClient{})
	testkit.Check(t, err)
	if _, err := s.openPath(t.Context(), t.TempDir(), nil, nil); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("adding a disk under a device: %v", err)
	}
	d.Disconnect()
	if err := s.localDevices.exclude(); err != nil {
		t.Errorf("adding a disk after the device has gone: %v", err)
	}
	if _, err := guard.Open(t.Context(), export, localClient{}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("opening a device while a disk is being added: %v", err)
	}
}
