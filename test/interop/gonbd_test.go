package interop

import (
	"net"
	"os"
	"testing"

	"github.com/pojntfx/go-nbd/pkg/client"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// go-nbd's client shakes hands and asks for the list, which is empty.
func TestGoNBDList(t *testing.T) {
	for network, address := range map[string]string{"unix": server.Socket, "tcp": tcpAddress()} {
		t.Run(network, func(t *testing.T) {
			conn, err := net.Dial(network, address)
			testkit.Check(t, err)
			defer conn.Close()
			names, err := client.List(conn)
			if err != nil || len(names) != 0 {
				t.Errorf("list %q, %v", names, err)
			}
		})
	}
}

// go-nbd's client drives a kernel device. The VM scenario go-nbd provides one.
func TestGoNBDKernelDevice(t *testing.T) {
	path := os.Getenv("GABION_TEST_DEVICE")
	if path == "" {
		t.Skip("run make vm SCENARIO=go-nbd")
	}
	device, err := os.OpenFile(path, os.O_RDWR, 0)
	testkit.Check(t, err)
	defer device.Close()
	v := newVolume(t, "64MiB")
	conn, err := net.Dial("unix", server.Socket)
	testkit.Check(t, err)
	connected, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		ended <- client.Connect(conn, device, &client.Options{ExportName: v.Export(), OnConnected: func() { close(connected) }})
	}()
	select {
	case err := <-ended:
		t.Fatalf("the device was not connected: %v", err)
	case <-connected:
	}
	want, got := pattern(1, 1<<20), make([]byte, 1<<20)
	if _, err := device.WriteAt(want, 1<<20); err != nil {
		t.Error(err)
	}
	if err := device.Sync(); err != nil {
		t.Error(err)
	}
	testkit.Check(t, unix.Fadvise(int(device.Fd()), 0, 0, unix.FADV_DONTNEED)) // read from the server
	if _, err := device.ReadAt(got, 1<<20); err != nil || string(got) != string(want) {
		t.Errorf("the device does not hold what was written: %v", err)
	}
	if err := client.Disconnect(device); err != nil {
		t.Error(err)
	}
	<-ended
}
