// Package fence lets the pods of a dead node restart elsewhere. It revokes the node's attachments,
// then taints the node out-of-service. DESIGN.md describes the states and why two nodes never write
// to one volume.
//
// Run starts goroutines for individual nodes and waits for them.
package fence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Config configures a Fencer.
type Config struct {
	API     *kube.Client
	Cluster metapb.MetadataClient
	Grace   time.Duration // how long a node must be unreachable before it is fenced
	Log     *slog.Logger
	Clock   func() time.Time // nil: time.Now
}

// Fencer fences dead nodes. Several instances may run concurrently.
type Fencer struct {
	Config

	// Owned by the goroutine that lists the nodes.
	silent  map[string]silence // by the node's UID
	listed  time.Time          // when the last list succeeded
	failure string             // the error of the last list; empty if it succeeded

	mu   sync.Mutex
	told map[string]string // the last message reported, by node UID
}

// silence is an ongoing period in which a node is unreachable.
type silence struct {
	began string    // as reported by Kubernetes; a different value is a new outage
	seen  time.Time // when it was first seen, on this process's clock
}

// New returns a Fencer that does nothing before Run.
func New(c Config) *Fencer {
	if c.Clock == nil {
		c.Clock = time.Now
	}
	return &Fencer{Config: c, told: map[string]string{}}
}

const (
	// The pause after a successful list is share times its duration, from pause to maxPause, to
	// spare the API server of a large cluster. After a failed list it is always pause.
	pause, maxPause = 2 * time.Second, 10 * time.Second
	share           = 20
	// apiOutage is how long lists must fail to restart the grace period. It is longer than two
	// consecutive timeouts, which the death of a single API server can cause.
	apiOutage = 40 * time.Second
	// storageLimit is the timeout of one listing or revocation. If the volume's primary is dead too, the
	// revocation completes only after a failover of 4 s.
	storageLimit = 10 * time.Second
	// Concurrency limits for nodes, and for each node's revocations.
	nodesAtOnce, attachmentsAtOnce = 16, 64
)

// Run fences dead nodes until ctx ends.
func (f *Fencer) Run(ctx context.Context) {
	for ctx.Err() == nil {
		wait.Sleep(ctx, f.poll(ctx))
	}
}

// poll lists the nodes, acts on them, and returns the pause before the next list.
func (f *Fencer) poll(ctx context.Context) time.Duration {
	began := f.Clock()
	nodes, err := f.API.Nodes(ctx)
	if err != nil {
		if ctx.Err() == nil && err.Error() != f.failure {
			f.failure = err.Error()
			f.Log.Warn("fencing check failed; dead nodes are not fenced until it succeeds", "err", err)
		}
		return pause
	}
	took := f.Clock().Sub(began)
	f.look(ctx, nodes)
	return min(max(pause, share*took), maxPause)
}

// discount removes a period of failed lists from every node's silence, because the kubelets may
// have been unable to report, too. One pause still counts, so that the grace period ends even if
// every other list fails. After an outage the kubelets get a whole grace period to reconnect.
func (f *Fencer) discount(gap time.Duration) {
	if gap > apiOutage {
		clear(f.silent)
	}
	for uid, s := range f.silent {
		s.seen = s.seen.Add(max(0, gap-pause))
		f.silent[uid] = s
	}
}

// look performs the next step for each node.
func (f *Fencer) look(ctx context.Context, nodes []kube.Node) {
	seen := f.listen(nodes)
	var all errgroup.Group
	all.SetLimit(nodesAtOnce)
	for _, s := range seen {
		if next, _ := decide(s); next == rest {
			continue
		}
		all.Go(func() error {
			// The next pass handles a concurrent change (ErrStale).
			if err := f.see(ctx, s); err != nil && !errors.Is(err, block.ErrStale) && ctx.Err() == nil {
				f.say(ctx, s.node, kube.Warning, "FencingFails", err.Error())
			}
			return nil
		})
	}
	_ = all.Wait() // the goroutines always return nil
}

// listen tracks how long each node has been unreachable, and forgets deleted nodes.
func (f *Fencer) listen(nodes []kube.Node) (seen []sight) {
	now, silent, told := f.Clock(), map[string]silence{}, map[string]string{}
	if f.failure != "" {
		f.discount(now.Sub(f.listed))
	}
	f.listed, f.failure = now, ""
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, n := range nodes {
		s, uid := sight{node: n, grace: f.Grace}, n.Metadata.UID
		if ready := n.Ready(); ready.Status == kube.Unknown {
			since := f.silent[uid]
			if since.began != ready.LastTransitionTime || since.seen.IsZero() {
				since = silence{began: ready.LastTransitionTime, seen: now}
			}
			silent[uid], s.silent = since, now.Sub(since.seen)
		}
		if text := f.told[uid]; text != "" {
			told[uid] = text
		}
		seen = append(seen, s)
	}
	f.silent, f.told = silent, told
	for i := range seen {
		seen[i].widespread = 2*len(silent) > len(nodes)
	}
	return seen
}

// see performs the next step for one node.
func (f *Fencer) see(ctx context.Context, s sight) error {
	if s.node.Metadata.Annotations[Annotation] == outOfService {
		list, err := f.attachments(ctx, s.node)
		if err != nil {
			return err
		}
		for _, a := range list {
			if !a.GetRevoking() {
				s.attached = append(s.attached, a.GetVolumeId())
			}
		}
	}
	n := s.node
	switch next, why := decide(s); next {
	case postpone:
		f.say(ctx, n, kube.Warning, "FencingWaits", why)
	case mark:
		if _, err := f.attachments(ctx, n); err != nil {
			// The metadata service cannot revoke now, and the node may recover before it does.
			return err
		}
		if err := f.API.Amend(ctx, n, n.Spec.Taints, Annotation, revoking); err != nil {
			return err
		}
		f.say(ctx, n, kube.Warning, "Fencing", fmt.Sprintf("Kubernetes has had no contact with the node since %s: revoking its volume attachments.", n.Ready().LastTransitionTime))
	case shutOut:
		return f.shutOut(ctx, n)
	case forget:
		return f.API.Amend(ctx, n, n.Spec.Taints, Annotation, "")
	case release:
		if err := f.API.Amend(ctx, n, slices.DeleteFunc(slices.Clone(n.Spec.Taints), isTaint), Annotation, ""); err != nil {
			return err
		}
		f.say(ctx, n, kube.Normal, "FenceLifted", "The node is back and has released its old volumes: it accepts pods again.")
	}
	return nil
}

// shutOut revokes all attachments of a node and then taints it.
func (f *Fencer) shutOut(ctx context.Context, n kube.Node) error {
	list, err := f.attachments(ctx, n)
	if err != nil {
		return err
	}
	// Read the node again after listing: if fencing has ended, newer attachments must not be
	// revoked.
	now, err := f.API.Node(ctx, n.Metadata.Name)
	if err != nil {
		return err
	}
	if next, _ := decide(sight{node: now}); next != shutOut || now.Metadata.UID != n.Metadata.UID {
		return fmt.Errorf("%w: the fencing state of node %q changed concurrently", block.ErrStale, n.Metadata.Name)
	}
	stranded, err := f.revoke(ctx, list)
	if err != nil {
		return err
	}
	if err := f.API.Amend(ctx, now, append(slices.Clone(now.Spec.Taints), Taint), Annotation, outOfService); err != nil {
		return err
	}
	what := fmt.Sprintf("The node can no longer write to its volumes (%d), so its pods can start on other nodes. It "+
		"accepts pods again when it is back and has released those volumes.", len(list))
	if len(stranded) > 0 {
		what += fmt.Sprintf(" No server can serve %s now, so the affected pods wait: run `gabion status` to see which server to start.", some(stranded))
	}
	f.say(ctx, n, kube.Warning, "Fenced", what)
	return nil
}

func (f *Fencer) attachments(ctx context.Context, n kube.Node) ([]*metapb.Attachment, error) {
	ctx, cancel := context.WithTimeout(ctx, storageLimit)
	defer cancel()
	list, err := Attachments(ctx, f.Cluster, n.Metadata.Name)
	if err != nil {
		return nil, fmt.Errorf("listing the volumes of node %q: %w", n.Metadata.Name, err)
	}
	return list, nil
}

// revoke revokes attachments, and returns the volumes that no server can serve.
func (f *Fencer) revoke(ctx context.Context, list []*metapb.Attachment) (stranded []string, err error) {
	results := make([]error, len(list))
	var all errgroup.Group
	all.SetLimit(attachmentsAtOnce)
	for i, a := range list {
		all.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, storageLimit)
			defer cancel()
			results[i] = detach(ctx, f.Cluster, a)
			return nil
		})
	}
	_ = all.Wait() // every revocation is attempted, even if others fail
	var failed []string
	for i, err := range results {
		switch {
		case errors.Is(err, errStranded):
			stranded = append(stranded, "volume "+list[i].GetVolumeId())
		case err != nil:
			failed = append(failed, err.Error())
		}
	}
	if len(failed) > 0 {
		return nil, fmt.Errorf("%w: the node is not fenced yet, and its pods wait: %s", block.ErrUnavailable, some(failed))
	}
	return stranded, nil
}

// say creates a node event and a log line, unless they repeat the last one.
func (f *Fencer) say(ctx context.Context, n kube.Node, kind, reason, message string) {
	f.mu.Lock()
	repeated := f.told[n.Metadata.UID] == message
	f.told[n.Metadata.UID] = message
	f.mu.Unlock()
	if repeated {
		return
	}
	f.Log.Info(message, "node", n.Metadata.Name, "reason", reason)
	if err := f.API.Tell(ctx, n.Reference(), driver.Name, kind, reason, n.Ready().LastTransitionTime, message); err != nil {
		f.Log.Warn("cannot create a Kubernetes event", "node", n.Metadata.Name, "reason", reason, "err", err)
	}
}

// errStranded means that a revocation is committed but cannot be confirmed, because no server can
// serve the volume now. No other node can attach the volume meanwhile.
var errStranded = errors.New("no server can serve the volume now")

// Attachments returns the attachments that fencing a node revokes, including those being revoked.
// An unknown node is an error instead of an empty list: it may be registered under another name than
// in Kubernetes, and have attachments under that name.
func Attachments(ctx context.Context, api metapb.MetadataClient, node string) (list []*metapb.Attachment, err error) {
	if _, err := api.GetConsumer(ctx, &metapb.GetConsumerRequest{Name: node}); err != nil {
		return nil, err
	}
	collect := func(page *metapb.ListVolumesResponse) {
		for _, a := range page.GetAttachments() {
			if a.GetNode() == node {
				list = append(list, a)
			}
		}
	}
	for _, snapshots := range []bool{false, true} {
		if err := apiclient.VolumePages(ctx, api, &metapb.ListVolumesRequest{Snapshots: snapshots}, collect); err != nil {
			return nil, err
		}
	}
	// An exporter's attachment follows its entry as an NFS client, and is revoked with that entry.
	return slices.CompactFunc(list, func(a, b *metapb.Attachment) bool { return a.GetVolumeId() == b.GetVolumeId() }), nil
}

// detach returns once no I/O of an attachment can reach its volume, or with errStranded. A missing
// attachment counts as revoked.
func detach(ctx context.Context, api metapb.MetadataClient, a *metapb.Attachment) error {
	volume := &metapb.VolumeRef{Id: a.GetVolumeId()}
	_, err := api.Detach(ctx, &metapb.DetachRequest{Volume: volume, AttachmentId: a.GetId()})
	if metapb.DetailOf(err, metapb.DetailStranded) == "" {
		return err
	}
	// The primary may be cut off and still serving. A pod that moved to another of its consumers
	// would need no new attachment, and would write beside this node.
	v, lookErr := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: volume})
	sharing := func(o *metapb.Attachment) bool { return o.GetId() != a.GetId() && o.GetShared() && !o.GetRevoking() }
	if lookErr != nil || slices.ContainsFunc(v.GetAttachments(), sharing) {
		return errors.Join(err, lookErr)
	}
	return fmt.Errorf("%w: %w", errStranded, err)
}
