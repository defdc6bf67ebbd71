package kubetrust

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Plugin describes a CSI plugin, or the pod of the web page, that enrolls.
type Plugin struct {
	Options
	Kubeconfig string // "": use the pod's ServiceAccount
	Identity   *metapb.Identity
	Servers    []string
	Dir        string // for the last mode and the credentials
}

// Enrollment follows the cluster's mode for a plugin, and keeps its credentials valid. It is the
// socket.DialPolicy of the plugin's metadata connections, and is safe for concurrent use.
type Enrollment struct {
	plugin Plugin
	kube   *Client
	source *credentials.Source

	mu      sync.Mutex
	mode    lastMode
	problem error // of the latest refresh
	changed chan struct{}
}

// OpenEnrollment resumes from the plugin's directory. It sends no request.
func OpenEnrollment(p Plugin) (e *Enrollment, err error) {
	if err := os.MkdirAll(p.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	e = &Enrollment{plugin: p, source: credentials.At(filepath.Join(p.Dir, credentialsFile)), changed: make(chan struct{})}
	if e.mode, err = loadMode(p.Dir); err != nil {
		return nil, err
	}
	e.kube, err = p.Release.Connect(p.Kubeconfig)
	return e, err
}

// Run refreshes the mode and the credentials until ctx ends. The client api must connect with this
// enrollment.
func (e *Enrollment) Run(ctx context.Context, api metapb.MetadataClient, log *slog.Logger) {
	defer e.kube.Close()
	failures := credentials.FailureLog{Log: log, Message: "cannot update the TLS mode or the credentials; retrying"}
	delays := backoff.ExponentialBackOff{InitialInterval: minPoll, Multiplier: 1.5, MaxInterval: maxPoll}
	for ctx.Err() == nil {
		renewed := e.source.Changed()
		err := e.refresh(ctx, api, log)
		failures.Note(ctx, err)
		e.finish(err, renewed)
		delay := delays.NextBackOff()
		if err == nil && e.current().TLS {
			delay = e.source.Interval()
			delays.Reset()
		}
		wait.Sleep(ctx, delay)
	}
}

// refresh asks Kubernetes only if the plugin is plain or cannot renew its credentials.
func (e *Enrollment) refresh(ctx context.Context, api metapb.MetadataClient, log *slog.Logger) error {
	var renewal error
	if mode := e.current(); mode.TLS {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		if renewal = e.source.Renew(call, api); renewal == nil {
			mode.PlainNBD = e.source.PlainNBD()
			return e.setMode(mode)
		}
	}
	r, err := e.kube.Read(ctx)
	if err != nil || apiclient.Transient(renewal) && e.validFor(r) { // enrolling would not end an outage
		return errors.Join(renewal, err)
	}
	return e.follow(ctx, r, log)
}

// validFor reports whether the plugin has unexpired credentials of a record's current CA.
func (e *Enrollment) validFor(r Record) bool {
	c, _ := e.source.Current()
	return c != nil && len(r.CAs) > 0 && c.CAs[0].Equal(r.CAs[0])
}

// follow adopts a published record.
func (e *Enrollment) follow(ctx context.Context, r Record, log *slog.Logger) error {
	last, next := e.current(), lastMode{Cluster: r.Cluster.String(), TLS: r.Mode >= metapb.TLSMode_TLS_OPTIONAL}
	same := last.Cluster == next.Cluster
	if !next.TLS {
		if same && last.TLS {
			return e.kube.named(fmt.Errorf("%w: it has mode %s, but cluster %s has used TLS: this plugin does not return to plain connections",
				block.ErrStale, r.Mode.Text(), r.Cluster))
		}
		return e.setMode(next)
	}
	err := e.enroll(ctx, r)
	if err == nil {
		next.PlainNBD = e.source.PlainNBD()
		log.Info("enrolled", "identity", e.plugin.Identity.Text(), "cluster_id", next.Cluster)
	} else if same && (last.TLS || r.Mode == metapb.TLSMode_TLS_OPTIONAL) {
		return err // keep the stored mode; a plain plugin holds up `gabion tls require`
	}
	return errors.Join(err, e.setMode(next))
}

// enroll sends the token only to a server of the published CAs.
func (e *Enrollment) enroll(ctx context.Context, r Record) error {
	token, err := e.plugin.Token()
	if err != nil {
		return err
	}
	api, err := client.Dial(e.plugin.Servers, client.WithTLS(socket.Fixed(pki.AnonymousTLS(r.CAs))))
	if err != nil {
		return err
	}
	defer api.Close()
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	return e.source.Enroll(ctx, api, e.plugin.Identity, token)
}

func (e *Enrollment) current() lastMode {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.mode
}

// setMode stores a mode before it takes effect, so that a restart cannot undo it.
func (e *Enrollment) setMode(next lastMode) error {
	if next == e.current() {
		return nil
	}
	if err := next.save(e.plugin.Dir); err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.mode = next
	e.announceLocked()
	return nil
}

// finish records the outcome of a refresh, and passes on a change of the credentials.
func (e *Enrollment) finish(problem error, renewed <-chan struct{}) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.problem = problem
	select {
	case <-renewed:
		e.announceLocked()
	default:
	}
}

func (e *Enrollment) announceLocked() {
	close(e.changed)
	e.changed = make(chan struct{})
}

// DialOptions returns the options of the plugin's metadata client.
func (e *Enrollment) DialOptions() []grpc.DialOption { return []grpc.DialOption{client.WithTLS(e)} }

// ClientTLS implements socket.DialPolicy. Its errors wrap ErrUnavailable, since Run keeps trying.
func (e *Enrollment) ClientTLS() (*tls.Config, error) {
	mode := e.current()
	if mode.Cluster == "" {
		return nil, e.waiting("the cluster's TLS mode")
	}
	if !mode.TLS {
		return nil, nil
	}
	config, err := e.source.ClientTLS()
	if err != nil {
		return nil, e.waiting("valid credentials")
	}
	return config, nil
}

func (e *Enrollment) waiting(what string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	return fmt.Errorf("%w: this plugin is waiting for %s: %v", block.ErrUnavailable, what, cmp.Or(e.problem, errors.New("a request is in progress")))
}

// Changed implements socket.DialPolicy.
func (e *Enrollment) Changed() <-chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.changed
}

// PlainNBD reports whether a server has allowed plain NBD, in an answer over TLS.
func (e *Enrollment) PlainNBD() bool { return e.current().PlainNBD }

// The files in a plugin's directory.
const (
	modeFile        = "mode.json"
	credentialsFile = "credentials.pem"
)

// lastMode is what a plugin remembers of its cluster.
type lastMode struct {
	Cluster  string `json:"cluster"`   // "": the mode is not known yet
	TLS      bool   `json:"tls"`       // never becomes false again for the same cluster
	PlainNBD bool   `json:"plain_nbd"` // from a server's latest answer over TLS
}

// Enrolled returns the credentials file of a plugin's directory, if the plugin last used TLS.
func Enrolled(dir string) (path string, found bool) {
	m, err := loadMode(dir)
	return filepath.Join(dir, credentialsFile), err == nil && m.TLS
}

func loadMode(dir string) (m lastMode, err error) {
	path := filepath.Join(dir, modeFile)
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, &m)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return m, fmt.Errorf("%w: %s: %w: remove it, and the plugin asks Kubernetes again", block.ErrCorrupt, path, err)
	}
	return m, nil
}

func (m lastMode) save(dir string) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(dir, modeFile), text)
}
