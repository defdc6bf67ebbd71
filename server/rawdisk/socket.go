package rawdisk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	socketFile   = "keeper.sock"
	messageLimit = 1 << 20          // bytes
	sendLimit    = 10 * time.Second // for one message
	maxRequests  = 16               // at once
)

// ErrNoKeeper means that no keeper listens in the data directory.
var ErrNoKeeper = fmt.Errorf("%w: the disk keeper is not running", block.ErrPrecondition)

// response is a Reply, or an error with the text of its sentinel.
type response struct {
	Reply
	Kind  string `json:"kind,omitempty"`
	Error string `json:"error,omitempty"`
}

// KeeperAdvice says how to start a keeper.
const KeeperAdvice = "with the chart, list the devices in server.devices; with the Debian package, run `systemctl start gabion-keeper`; " +
	`otherwise keep "gabion disk keeper" running as root`

// Ask sends a request to the keeper.
func (h *Host) Ask(ctx context.Context, in Request) (Reply, error) {
	conn, err := h.dial(ctx)
	if err != nil {
		return h.withoutKeeper(in)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	var out response
	if err = json.NewEncoder(conn).Encode(in); err == nil {
		err = json.NewDecoder(io.LimitReader(conn, messageLimit)).Decode(&out)
	}
	if err != nil {
		return Reply{}, fmt.Errorf("%w: the disk keeper did not answer: see its log", block.ErrUnavailable)
	}
	if out.Error == "" {
		return out.Reply, nil
	}
	kind := block.ErrIO
	if i := slices.IndexFunc(sentinels(), func(s error) bool { return s.Error() == out.Kind }); i >= 0 {
		kind = sentinels()[i]
	}
	return Reply{}, fmt.Errorf("%w: %s", kind, out.Error)
}

// withoutKeeper answers Add and Check for a device that Prepare has mounted.
func (h *Host) withoutKeeper(in Request) (Reply, error) {
	absent := fmt.Errorf("%w: %s", ErrNoKeeper, KeeperAdvice)
	if in.Device == "" {
		return Reply{}, absent
	}
	point, err := h.prepared(in.Device)
	if err != nil || in.Operation != Check {
		return Reply{Path: point}, err
	}
	r, err := h.load()
	if err == nil {
		err = r.checkSuccessor(in.Device, filepath.Base(point), in)
	}
	if errors.Is(err, ErrVacant) { // only a keeper could unmount the old disk and format the new one
		err = absent
	}
	return Reply{Path: point}, err
}

func (h *Host) dial(ctx context.Context) (net.Conn, error) {
	dir, err := h.openDirectory(h.data)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return new(net.Dialer).DialContext(ctx, "unix", below(dir, socketFile))
}

// Serve answers the server's requests until ctx ends. It outlasts a data directory that is missing,
// full or erased, because its container's exit would make the server's pod unready.
func (k *Keeper) Serve(ctx context.Context) {
	for logged := false; ctx.Err() == nil; wait.Sleep(ctx, k.tick) {
		l, err := k.listen(ctx)
		if err != nil && !logged {
			k.Log.Warn("cannot listen for the server's requests; will retry", "path", k.Host.data, "err", err)
		}
		if logged = err != nil; logged {
			continue
		}
		var workers sync.WaitGroup
		for range maxRequests {
			workers.Go(func() { k.accept(ctx, l) })
		}
		for err == nil && wait.Sleep(ctx, k.tick) {
			_, err = os.Lstat(filepath.Join(k.Host.data, socketFile))
		}
		_ = l.Close()
		workers.Wait()
	}
}

func (k *Keeper) listen(ctx context.Context) (net.Listener, error) {
	if other, err := k.Host.dial(ctx); err == nil {
		return nil, errors.Join(errors.New("another keeper is running"), other.Close())
	}
	dir, err := k.Host.openDirectory(k.Host.data)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	_ = os.Remove(below(dir, socketFile))
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		controlErr := c.Control(func(fd uintptr) { err = unix.Fchmod(int(fd), 0o600) })
		return errors.Join(controlErr, err)
	}}
	l, err := config.Listen(ctx, "unix", below(dir, socketFile))
	if err != nil {
		return nil, err
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false) // the path is valid only while dir is open
	if err := giveToOwner(dir, socketFile); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

func (k *Keeper) accept(ctx context.Context, l net.Listener) {
	for {
		conn, err := l.Accept()
		if err == nil {
			k.answer(ctx, conn)
		} else if errors.Is(err, net.ErrClosed) || !wait.Sleep(ctx, k.tick) {
			return
		}
	}
}

// answer handles one connection. It cancels the request if the server closes that.
func (k *Keeper) answer(ctx context.Context, conn net.Conn) {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	silence := time.AfterFunc(sendLimit, cancel)
	defer silence.Stop()
	var in Request
	if json.NewDecoder(io.LimitReader(conn, messageLimit)).Decode(&in) != nil {
		return
	}
	silence.Stop()
	watcher.Go(func() { _, _ = io.CopyN(io.Discard, conn, messageLimit); cancel() })
	reply, err := k.Handle(ctx, in)
	out := response{Reply: reply}
	if err != nil {
		out.Error = message(err)
	}
	if i := slices.IndexFunc(sentinels(), func(s error) bool { return errors.Is(err, s) }); i >= 0 {
		out.Kind = sentinels()[i].Error()
	}
	if in.Operation == Add {
		k.Log.Info("the server has asked for a device", "device", in.Device, "path", reply.Path, "err", err)
	}
	silence.Reset(sendLimit)
	_ = json.NewEncoder(conn).Encode(out) // the server repeats the request
}
