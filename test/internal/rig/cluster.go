package rig

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// Cluster is a set of servers. Adding a server is not safe for concurrent use.
type Cluster struct {
	// Servers lists the servers, running or not. New servers join through the first one. A test may
	// remove entries; their names are not reused.
	Servers []*cluster.Server

	spec    Spec
	added   int
	network *cluster.Switch // nil until a server needs it
	joined  resources       // of the servers that Join started
}

// New returns a cluster without servers. The first server that is added bootstraps it.
func New(spec Spec) *Cluster { return &Cluster{spec: spec} }

// Start starts the servers one after the other, and returns when all are ready. They become voters
// about ten seconds later: see AwaitVoters.
func Start(t testing.TB, spec Spec) *Cluster {
	t.Helper()
	overrides := make([]cluster.Options, cmp.Or(spec.Servers, 3))
	if copy(overrides, spec.Overrides) < len(spec.Overrides) {
		t.Fatalf("the spec has %d overrides for %d servers", len(spec.Overrides), len(overrides))
	}
	c := New(spec)
	for _, o := range overrides {
		c.AddWith(t, o)
	}
	return c
}

// Add starts the next server and waits until it is ready.
func (c *Cluster) Add(t testing.TB) *cluster.Server {
	t.Helper()
	return c.AddWith(t, cluster.Options{})
}

// AddWith is Add with overrides, as in Spec.Overrides.
func (c *Cluster) AddWith(t testing.TB, o cluster.Options) *cluster.Server {
	t.Helper()
	return c.addForTest(t, o, cluster.Start)
}

// AddUnlisted is AddWith for a server that stays out of Servers, such as a relay or a spare.
func (c *Cluster) AddUnlisted(t testing.TB, o cluster.Options) *cluster.Server {
	t.Helper()
	s := c.AddWith(t, o)
	c.Servers = c.Servers[:len(c.Servers)-1]
	return s
}

// Prepare is AddWith, but leaves it to the test to start the server.
func (c *Cluster) Prepare(t testing.TB, o cluster.Options) *cluster.Server {
	t.Helper()
	return c.addForTest(t, o, func(_ context.Context, o cluster.Options) (*cluster.Server, error) {
		return cluster.New(o)
	})
}

// Join is AddWith for code that cannot call t.Fatal. The caller must call Close, also after an error.
func (c *Cluster) Join(ctx context.Context, o cluster.Options) (*cluster.Server, error) {
	return c.add(ctx, o, cluster.Start, &c.joined)
}

// Close kills the servers that Join started, and removes their disks and temporary directories.
func (c *Cluster) Close() error { return c.joined.release() }

// launcher makes a server from complete options.
type launcher func(context.Context, cluster.Options) (*cluster.Server, error)

func (c *Cluster) addForTest(t testing.TB, o cluster.Options, launch launcher) *cluster.Server {
	t.Helper()
	if o.Disks == nil {
		for _, d := range c.spec.Disks {
			d.need(t)
		}
	}
	s, err := c.add(t.Context(), o, launch, resourcesOf(t))
	testkit.Check(t, err)
	t.Cleanup(func() {
		if t.Failed() {
			log := s.Log()
			t.Logf("end of the log of %s:\n%s", s.Node, log[max(0, len(log)-8000):])
		}
	})
	return s
}

func (c *Cluster) add(ctx context.Context, o cluster.Options, launch launcher, owner *resources) (*cluster.Server, error) {
	o = c.spec.options(c.added, o)
	if err := errors.Join(c.provideFiles(&o, owner), c.provideNetwork(&o, owner), c.invite(ctx, &o)); err != nil {
		return nil, fmt.Errorf("preparing server %s: %w", o.Node, err)
	}
	s, err := launch(ctx, o)
	if err != nil {
		return nil, fmt.Errorf("starting server %s: %w", o.Node, err)
	}
	owner.onRelease(s.Kill)
	c.added++
	c.Servers = append(slices.Clip(c.Servers), s) // a test may hold a longer slice of the same array
	return s, nil
}

// provideFiles gives a server the directory, binary and disks that its options lack.
func (c *Cluster) provideFiles(o *cluster.Options, owner *resources) (err error) {
	if o.Dir == "" {
		o.Dir, err = owner.tempDir()
	} else {
		err = os.MkdirAll(o.Dir, 0o700)
	}
	if err == nil && o.Binary == "" {
		o.Binary, err = cluster.Binary(o.Dir)
	}
	if err != nil || o.Disks != nil {
		return err
	}
	for i, d := range c.spec.Disks {
		point := filepath.Join(o.Dir, fmt.Sprint("disk", i+1))
		if err := d.mount(point, owner); err != nil {
			return err
		}
		o.Disks = append(o.Disks, point)
	}
	return nil
}

func (c *Cluster) provideNetwork(o *cluster.Options, owner *resources) (err error) {
	if !c.spec.Namespaces || o.In != nil {
		return nil
	}
	if c.network == nil {
		if c.network, err = cluster.NewSwitch(); err != nil {
			return err
		}
		c.network.Jumbo = c.spec.Jumbo
	}
	if o.In, err = c.network.Rack(); err != nil {
		return err
	}
	owner.onRelease(o.In.Close)
	return nil
}

// invite gives every server but the first the address and the token that it needs to join.
func (c *Cluster) invite(ctx context.Context, o *cluster.Options) (err error) {
	if c.added == 0 {
		return nil
	}
	o.Join = cmp.Or(o.Join, c.Servers[0].MetadataAddress())
	if o.TLS && o.Token == "" && !c.spec.ExternalCA {
		o.Token, err = c.Servers[0].CreateToken(ctx)
	}
	return err
}
