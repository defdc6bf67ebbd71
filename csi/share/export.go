package share

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/share/nfsd"
	"github.com/gabion-storage/gabion/csi/share/tunnel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// checkEvery is the interval at which an exporter looks at its device and its clients.
	checkEvery = 250 * time.Millisecond
	// surveyEvery is that for the health of its file system, and for another attempt to grow it.
	surveyEvery = 5 * time.Second
	// deviceTimeout is how long an exporter retries a stage, or keeps a device without a server.
	// Another node may do better, or may have taken over already.
	deviceTimeout = 15 * time.Second
)

// errUnfit ends an export that another node should try first.
var errUnfit = errors.New("this node cannot reach the volume's storage servers")

// export is one period in which this node serves a volume, under one attachment.
type export struct {
	cfg        *Config
	starting   *sync.Mutex // see nfsd.Config
	id         block.VolumeID
	rec        record
	attachment string
	ctx        context.Context
	end        context.CancelCauseFunc
	fellBack   bool // it was staged with rec.Fallback; only for the goroutine of run
	staged     atomic.Bool

	mu       sync.Mutex
	state    *metapb.ShareState // the last answer under this attachment
	server   *nfsd.Server       // nil until it serves
	epoch    block.CacheEpoch   // of the device
	expired  []string           // the revoking clients that have lost their opens and locks
	capacity int64              // of the file system, once it has grown to the volume's size
	problem  string             // as in ShareReport
	stageErr error              // of the last attempt that has failed
}

// run stages the volume and serves it, until the export ends. It returns the reason.
func (e *export) run(served func()) error {
	go e.watchDevice()
	began := time.Now()
	err := apiclient.Retry(e.ctx, func() error {
		err := e.stage()
		if err != nil && time.Since(began) > deviceTimeout {
			e.stop(err) // such as a key service that another node may reach
		} else if err != nil {
			e.note(func() { e.stageErr, e.problem = err, "cannot export it yet: "+err.Error() })
		}
		return err
	})
	var server *nfsd.Server
	if err == nil {
		e.staged.Store(true)
		server, err = e.serve()
	}
	if err == nil {
		served()
		go e.tendClients(server)
		go e.tendFileSystem()
		go e.watchFileSystem()
		<-server.Context().Done()
		err = context.Cause(server.Context())
	}
	e.stop(err)
	return context.Cause(e.ctx)
}

func (e *export) stageWith(secret map[string]string) error {
	o, err := parseOptions(e.rec.FSType, e.rec.Flags)
	if err != nil {
		return err
	}
	_, err = e.cfg.Block.NodeStageVolume(e.ctx, &csispec.NodeStageVolumeRequest{
		VolumeId: e.rec.Volume, StagingTargetPath: exportPoint(e.rec.Staging), VolumeContext: e.rec.Context, Secrets: secret,
		PublishContext: map[string]string{driver.AttachmentKey: e.attachment},
		VolumeCapability: &csispec.VolumeCapability{
			AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
			AccessType: &csispec.VolumeCapability_Mount{Mount: &csispec.VolumeCapability_MountVolume{FsType: e.rec.FSType, MountFlags: o.exporter}},
		},
	})
	return err
}

// serve starts the NFS server with the records of the last one.
func (e *export) serve() (*nfsd.Server, error) {
	share := e.current().GetShare()
	config := nfsd.Config{Name: e.rec.Volume, Dir: exportPoint(e.rec.Staging), Starting: e.starting}
	for _, c := range share.GetClients() {
		if c.GetOwner() != "" {
			config.Owners = append(config.Owners, c.GetOwner())
		}
	}
	serial := share.GetSerial()
	config.Record = func(ctx context.Context, owners []string) error {
		serial++
		in := &metapb.RecordOwnersRequest{VolumeId: e.rec.Volume, AttachmentId: e.attachment, Serial: serial, Owners: owners}
		return apiclient.Retry(ctx, func() error {
			ctx, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
			defer cancel()
			_, err := e.cfg.API.RecordOwners(ctx, in)
			return err
		})
	}
	server, err := nfsd.Start(e.ctx, config)
	if err == nil {
		e.note(func() { e.server, e.problem = server, "" })
		e.update(nil)
	}
	return server, err
}

// stop ends the export. No reply of its NFS server reaches a client after stop has returned.
func (e *export) stop(cause error) {
	e.end(cause)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.server != nil {
		e.server.Stop()
	}
}

func (e *export) note(change func()) {
	e.mu.Lock()
	defer e.mu.Unlock()
	change()
}

func (e *export) current() *metapb.ShareState {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.state
}

// update admits the clients of a new answer, or with nil those of the last one, and no others.
func (e *export) update(state *metapb.ShareState) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if state != nil {
		e.state = state
	}
	if e.server == nil {
		return
	}
	admitted := map[string]bool{}
	for _, c := range e.state.GetShare().GetClients() {
		admitted[c.GetId()] = !c.GetRevoking()
	}
	e.server.Admit(admitted)
}

// connect connects the client that has a key to the NFS server.
func (e *export) connect(key ed25519.PublicKey) (net.Conn, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.server == nil {
		return nil, errNotServing
	}
	for _, c := range e.state.GetShare().GetClients() {
		if len(key) > 0 && bytes.Equal(c.GetKey(), key) && !c.GetRevoking() {
			return e.server.Connect(c.GetId())
		}
	}
	return nil, fmt.Errorf("%w: the volume is not published to the node with this key", block.ErrPermission)
}

var errNotServing = fmt.Errorf("%w: its NFS server has not started yet", block.ErrUnavailable)

// guard ends the export if an answer of the metadata service is about to fail its device.
func (e *export) guard(attachment block.AttachmentID, epoch block.CacheEpoch) {
	_, absent := e.cfg.Devices.Find(e.ctx, e.id) // the first connection may raise the epoch
	e.mu.Lock()
	lost := absent == nil && e.epoch != 0 && epoch > e.epoch
	e.epoch = max(e.epoch, epoch)
	e.mu.Unlock()
	switch {
	case attachment.String() != e.attachment:
		e.stop(errRevoked)
	case lost:
		e.stop(fmt.Errorf("%w: the storage servers have lost unflushed writes, which the clients will repeat", block.ErrCacheLost))
	}
}

var errRevoked = fmt.Errorf("%w: this node's attachment was revoked", block.ErrUnavailable)

// report adds the exporter's part to a report.
func (e *export) report(r *metapb.ShareReport) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.ctx.Err() == nil {
		r.Capacity, r.Problem = e.capacity, cmp.Or(e.problem, r.Problem)
	}
	for _, c := range e.state.GetShare().GetClients() {
		if c.GetRevoking() && (e.server == nil || slices.Contains(e.expired, c.GetId())) {
			r.Closed = append(r.Closed, c.GetId())
		}
	}
}

// watchDevice ends the export when its device has failed, or has had no server for too long.
func (e *export) watchDevice() {
	for worked := time.Now(); wait.Sleep(e.ctx, checkEvery); {
		staged := e.staged.Load()
		d, err := e.cfg.Devices.Find(e.ctx, e.id)
		// A stage that fails detaches its device. It then reports the real cause, or is retried.
		undoing := !staged && d.Condition.Reason == "StillOpen"
		switch {
		case err == nil && d.Condition.State == node.Healthy:
			worked = time.Now()
		case err == nil && d.Condition.State == node.Failed && d.Attachment.String() == e.attachment && !undoing:
			e.stop(fmt.Errorf("%w: its device has failed: %s", block.ErrUnavailable, d.Condition.Message))
		case time.Since(worked) > deviceTimeout:
			e.stop(e.whyNoDevice())
		}
	}
}

// tendClients releases the locks of clients that are being removed, and ends a grace period that
// waits only for clients that will not return.
func (e *export) tendClients(server *nfsd.Server) {
	for ; e.ctx.Err() == nil; wait.Sleep(e.ctx, checkEvery) {
		state := e.current()
		var expired []string
		var err error
		for _, c := range state.GetShare().GetClients() {
			if c.GetRevoking() && err == nil {
				expired, err = append(expired, c.GetId()), server.Expire(c.GetId())
			}
		}
		if awaited := server.Awaited(); err == nil && len(awaited) > 0 && allGone(e.ctx, state, awaited) {
			e.cfg.Log.Info("ending the NFS grace period: the remaining clients are dead or unpublished", "volume_id", e.id, "clients", len(awaited))
			err = server.EndGrace()
		}
		if err != nil {
			e.stop(err)
			return
		}
		e.note(func() { e.expired = expired })
	}
}

// allGone reports whether none of the owners belongs to a client that may still reclaim.
func allGone(ctx context.Context, state *metapb.ShareState, owners []string) bool {
	var suspects []string
	for _, c := range state.GetShare().GetClients() {
		switch {
		case c.GetRevoking() || !slices.ContainsFunc(owners, c.Is):
		case slices.Contains(state.GetSilent(), c.GetId()):
			suspects = append(suspects, c.GetAddress())
		default:
			return false
		}
	}
	var alive atomic.Bool
	var probes sync.WaitGroup
	for _, address := range suspects {
		probes.Go(func() {
			if tunnel.Answers(ctx, address) {
				alive.Store(true)
			}
		})
	}
	probes.Wait()
	return !alive.Load() && ctx.Err() == nil
}

// tendFileSystem grows the file system with its volume, and reports its problems.
func (e *export) tendFileSystem() {
	var size, grown int64
	for surveyed := time.Now(); e.ctx.Err() == nil; wait.Sleep(e.ctx, checkEvery) {
		before := size
		if size = e.current().GetSize(); size == before && time.Since(surveyed) < surveyEvery {
			continue
		}
		problem := ""
		if size != grown {
			out, err := e.cfg.Block.NodeExpandVolume(e.ctx, &csispec.NodeExpandVolumeRequest{VolumeId: e.rec.Volume, VolumePath: exportPoint(e.rec.Staging)})
			if err == nil {
				grown = size
				e.note(func() { e.capacity = out.GetCapacityBytes() })
			} else {
				problem = "exports it, but cannot grow its file system: " + err.Error()
			}
		}
		if d, err := e.cfg.Devices.Find(e.ctx, e.id); err == nil {
			switch list, _ := e.cfg.Block.Survey(e.ctx, []node.Device{d}); {
			case len(list) == 0 || list[0].Reason == "":
			case list[0].Reason == "FileSystemReadOnly": // such as an aborted journal with errors=continue
				e.stop(errStopped)
			default:
				problem = "exports it, but " + list[0].Message
			}
		}
		surveyed = time.Now()
		e.note(func() { e.problem = problem })
	}
}

// whyNoDevice blames the storage servers, unless failed stages have detached the device.
func (e *export) whyNoDevice() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.stageErr != nil && !e.staged.Load() {
		return e.stageErr
	}
	return errUnfit
}
