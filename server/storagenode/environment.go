package storagenode

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/vfs"
)

// environment is what all parts of a server share: the flags, the ports, and the copy of the metadata.
type environment struct {
	Config
	process.Gate
	log     *slog.Logger
	version daemon.Version
	process block.UUID // of this run
	boot    block.UUID // of the kernel
	fs      vfs.FS
	Faults  *fault.Set // nil: no injection
	group   *daemon.Group
	machine *service.Machine

	unlock    func() error
	listeners listeners
	serving   sync.WaitGroup // goroutines that serve a listener
	registry  *prometheus.Registry
	http      *daemon.HTTP
}

// bootID returns the id that distinguishes this boot of the kernel from others.
func bootID() (block.UUID, error) {
	const path = "/proc/sys/kernel/random/boot_id"
	b, err := os.ReadFile(path)
	if err != nil {
		return block.UUID{}, fmt.Errorf("%w: reading the kernel's boot id: %w: is /proc mounted?", block.ErrUnavailable, err)
	}
	id, err := block.ParseUUID(strings.TrimSpace(string(b)))
	if err != nil {
		return block.UUID{}, fmt.Errorf("%s: %w", path, err)
	}
	return id, nil
}

func (e *environment) lockData(context.Context) (err error) {
	if err := os.MkdirAll(e.Data, 0o700); err != nil {
		return fmt.Errorf("%w: --data %s: %w", block.ErrUnavailable, e.Data, err)
	}
	e.unlock, err = daemon.LockDir(e.Data)
	return err
}

func (e *environment) unlockData(context.Context) error { return e.unlock() }

// listeners are bound early and served late.
type listeners struct{ metadata, replica, nbd, http, socket, local net.Listener }

func (e *environment) listen(context.Context) (err error) {
	defer func() {
		if err != nil {
			_ = e.closeListeners(context.Background())
		}
	}()
	for _, l := range []struct {
		to   *net.Listener
		port int
		flag string
	}{
		{&e.listeners.metadata, e.Ports.Metadata, "--metadata-port"},
		{&e.listeners.replica, e.Ports.Replica, "--replica-port"},
		{&e.listeners.nbd, e.Ports.NBD, "--nbd-port"},
		{&e.listeners.http, e.Ports.HTTP, "--http-port"},
	} {
		if *l.to, err = daemon.ListenTCP(e.Listen, l.port, l.flag); err != nil {
			return err
		}
	}
	socket.LimitPackets(e.listeners.metadata, e.log) // an MTU mismatch must not stop the service that reports it
	if e.listeners.local, err = trust.ListenLocal(e.listeners.metadata); err != nil {
		e.log.Warn("the CLI on this machine cannot find this server's credentials, and needs --credentials", "err", err)
	}
	// Consensus binds its own port later. This trial bind reports a conflict before any write.
	raft, err := daemon.ListenTCP(e.Listen, e.Ports.Raft, "--raft-port")
	if err != nil {
		return err
	}
	if err := raft.Close(); err != nil || e.NBDSocket == "" {
		return err
	}
	e.listeners.socket, err = daemon.ListenUnix(e.NBDSocket, "--nbd-socket")
	if errors.Is(err, syscall.ENOSPC) && within(e.NBDSocket, e.Data) {
		e.log.Error("--data is full; serving NBD only over TCP until the next start", "err", err)
		e.NBDSocket, err = "", nil
	}
	return err
}

func (e *environment) closeListeners(context.Context) error {
	l := e.listeners
	return process.CloseAll(l.metadata, l.replica, l.nbd, l.http, l.socket, l.local)
}

func (e *environment) startHTTP(context.Context) error {
	e.WaitFor("it is starting")
	e.registry = daemon.NewRegistry(e.version)
	e.http = daemon.NewHTTP(daemon.HTTPConfig{Metrics: e.registry, Ready: e.Readiness, Faults: e.Faults, OpenProfiles: e.Faults != nil, Log: e.log})
	e.http.Start(e.listeners.http, e.group.Fail)
	return nil
}

func (e *environment) stopHTTP(ctx context.Context) error { return e.http.Stop(ctx) }

// serve runs a listener's loop in the background. Its failure stops the server.
func (e *environment) serve(loop func() error) {
	e.serving.Go(func() {
		if err := loop(); err != nil {
			e.group.Fail(err)
		}
	})
}

// atOnce calls f for all items concurrently, and returns the results in their order.
func atOnce[T, R any](items []T, f func(T) R) []R {
	results := make([]R, len(items))
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { results[i] = f(item) })
	}
	calls.Wait()
	return results
}

// ownAddress returns the address at which this server reaches its own metadata API.
func (e *environment) ownAddress() string {
	own := *e.listeners.metadata.Addr().(*net.TCPAddr)
	if own.IP.IsUnspecified() {
		own.IP = net.IPv4(127, 0, 0, 1)
	}
	return own.String()
}

// describe returns this node's registration, given its Raft address and data directory id.
func (e *environment) describe(raft string, directory block.UUID) *metapb.Node {
	return &metapb.Node{
		Name: e.Node, Rack: e.Rack, Process: e.process.String(), Version: e.version.Version, FeatureLevel: metadata.Level,
		MetadataAddress: e.advertised(e.listeners.metadata), RaftAddress: raft, Directory: directory.String(),
		ReplicaAddress: e.advertised(e.listeners.replica),
		NbdAddress:     e.advertised(e.listeners.nbd), NbdSocket: e.NBDSocket,
	}
}
