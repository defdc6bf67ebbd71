package service

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// guardedWorld is a world with the volume "v" that accepts both TLS and its own plain client.
type guardedWorld struct {
	*world
	policy *tlstest.IdentityPolicy
}

func certified(id string) *tlstest.IdentityPolicy {
	return tlstest.NewIdentityPolicy(metapb.TLSMode_TLS_OPTIONAL, id)
}

func newGuardedWorld(t *testing.T, config ...func(*Config)) guardedWorld {
	policy := certified("server:n1")
	guard := socket.NewGuard(certified("server:n1"), slog.New(slog.DiscardHandler))
	t.Cleanup(guard.Close)
	w := newWorld(t, append(config, func(c *Config) { c.Guard, c.Authenticator = guard, policy })...)
	w.register("n1", disk(1, 100*gib))
	w.create("v", gib)
	return guardedWorld{w, policy}
}

func (w guardedWorld) address() string { return w.listen.Addr().String() }

func (w guardedWorld) dialWith(policy socket.DialPolicy, options ...grpc.DialOption) *client.Client {
	c := testkit.Must(client.Dial([]string{w.address()}, append(options, client.WithTLS(policy))...))
	w.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (w guardedWorld) as(id string) *client.Client { return w.dialWith(certified(id)) }

func (w guardedWorld) awaitPlain(want int) {
	w.t.Helper()
	for end := time.Now().Add(20 * time.Second); ; time.Sleep(5 * time.Millisecond) {
		if got, _ := w.service.config.Guard.Plain(); got == want {
			return
		} else if time.Now().After(end) {
			w.t.Fatalf("%d plain connections, want %d", got, want)
		}
	}
}

func errorOf[T proto.Message](_ T, err error) error { return err }

func wantDenied(t *testing.T, err error, reason string) {
	t.Helper()
	if !errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), reason) {
		t.Errorf("got %v, want a refusal with %q", err, reason)
	}
}

// runningWatch starts a watch, and returns a function that waits for its end.
func runningWatch(t *testing.T, c *client.Client) (end func() error) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	t.Cleanup(cancel)
	stream := testkit.Must(c.Watch(ctx, &metapb.WatchRequest{History: true, Follow: true}))
	testkit.Must(stream.Recv())
	return func() (err error) {
		for err == nil {
			_, err = stream.Recv()
		}
		return err
	}
}

func TestWhoObtainsAToken(t *testing.T) {
	t.Parallel()
	w, ctx := newGuardedWorld(t), t.Context()
	controller, reader := w.as("controller:a"), w.as("read-only:a")
	attach, get := &metapb.AttachRequest{Volume: byName("v"), Node: "a"}, &metapb.GetAttachmentRequest{Volume: byName("v"), Node: "a"}
	attached := testkit.Must(controller.Attach(ctx, attach))
	token := testkit.Must(w.as("node:a").GetAttachment(ctx, get)).GetAttachment().GetToken()
	for _, c := range []*client.Client{w.as("admin:b"), w.Client} {
		if got := testkit.Must(c.Attach(ctx, attach)).GetAttachment().GetToken(); len(got) == 0 || !bytes.Equal(got, token) {
			t.Fatal("the node and an operator do not get the same token")
		}
	}
	replies := []proto.Message{
		attached, testkit.Must(controller.Attach(ctx, attach)),
		testkit.Must(w.as("node:b").GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byName("v")})),
		testkit.Must(reader.ListVolumes(ctx, &metapb.ListVolumesRequest{})),
		testkit.Must(reader.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: attached.GetVolume().GetId()})),
	}
	events := testkit.Must(reader.Watch(ctx, &metapb.WatchRequest{History: true}))
	for e, err := events.Recv(); err == nil; e, err = events.Recv() {
		replies = append(replies, e)
	}
	for _, reply := range replies {
		if bytes.Contains(testkit.Must(proto.Marshal(reply)), token) {
			t.Errorf("a %T holds the token", reply)
		}
	}
	wantDenied(t, errorOf(controller.GetAttachment(ctx, get)), "the role admin or node")
	wantDenied(t, errorOf(w.as("node:b").GetAttachment(ctx, get)), `node:b may not act for node "a"`)
}

func TestNodeActsOnlyAsItself(t *testing.T) {
	t.Parallel()
	w, ctx := newGuardedWorld(t), t.Context()
	own, other := w.as("node:a"), w.as("node:b")
	wantDenied(t, errorOf(other.RegisterConsumer(ctx, &metapb.Consumer{Name: "a", Rack: "r1"})), "may not act for")
	testkit.Must(own.RegisterConsumer(ctx, &metapb.Consumer{Name: "a", Rack: "r1"}))
	attach := &metapb.AttachRequest{Volume: byName("v"), Node: "a", RecordsFormat: true}
	wantDenied(t, errorOf(own.Attach(ctx, attach)), "may not call Attach")
	format := &metapb.SetFormatRequest{Volume: byName("v"), AttachmentId: testkit.Must(w.Attach(ctx, attach)).GetAttachment().GetId(), Format: metapb.Volume_DONE}
	wantDenied(t, errorOf(other.SetFormat(ctx, format)), "may not act for")
	testkit.Must(own.SetFormat(ctx, format))
	id := testkit.Must(own.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byName("v")})).GetVolume().GetId()
	wantDenied(t, errorOf(own.ShareVolume(ctx, &metapb.ShareVolumeRequest{VolumeId: id, Node: "a"})), "may not call ShareVolume")
	wantDenied(t, errorOf(other.ReportShares(ctx, &metapb.ReportSharesRequest{Node: "a"})), "may not act for")
	wantDenied(t, errorOf(other.RecordOwners(ctx, &metapb.RecordOwnersRequest{VolumeId: id, AttachmentId: format.AttachmentId})), "may not act for")
}

func TestOnlyAServerActsForOthers(t *testing.T) {
	t.Parallel()
	w, ctx := newGuardedWorld(t), t.Context()
	forAnn := client.OnBehalfOf(testkit.Must(metapb.ParseIdentity("admin:ann")))
	remove := &metapb.DeleteVolumeRequest{Volume: byName("v")}
	for _, id := range []string{"", "node:a", "admin:bob"} {
		wantDenied(t, errorOf(w.dialWith(certified(id), forAnn).DeleteVolume(ctx, remove)), "only a server may")
	}
	wantDenied(t, errorOf(w.dialWith(nil, forAnn).RotateCA(ctx, &metapb.RotateCARequest{})), "needs a TLS connection")
	wantDenied(t, errorOf(w.as("server:n2").DeleteVolume(ctx, remove)), "may not call DeleteVolume")
	testkit.Must(w.dialWith(certified("server:n2"), forAnn).DeleteVolume(ctx, remove))
	if log := w.log.String(); !strings.Contains(log, "rpc=DeleteVolume caller=admin:ann") || strings.Contains(log, "rpc=GetVolume") {
		t.Errorf("the log must record the deletion alone: %s", log)
	}
}

// The leader judges the caller itself, also if a follower has let the call through.
func TestForwardedCallerGainsNoRights(t *testing.T) {
	t.Parallel()
	w, follower := newGuardedWorld(t), tlstest.NewIdentityPolicy(metapb.TLSMode_TLS_PREPARING, "server:n2")
	f := &peers{consensus: w.node, policy: follower, conns: map[string]*channel.Channel{}}
	defer f.close()
	forward := func(c channel.Caller, rpc string) error {
		ctx := access.WithCall(t.Context(), access.Call{Caller: c})
		_, err := f.call(ctx, w.address(), "/gabion.v1.Metadata/"+rpc, &metapb.ListNodesRequest{})
		return metapb.FromStatus(err)
	}
	if err := forward(channel.Caller{TLS: true}, "ListNodes"); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("a TLS call was forwarded without TLS: %v", err)
	}
	follower.Change(func(s *tlstest.IdentitySettings) { s.Mode = metapb.TLSMode_TLS_OPTIONAL })
	if err := forward(channel.Caller{}, "ListNodes"); err != nil {
		t.Error(err)
	}
	wantDenied(t, forward(channel.Caller{}, "Enroll"), "needs a TLS connection")
	wantDenied(t, forward(channel.Caller{TLS: true}, "ListNodes"), "no certificate")
	wantDenied(t, forward(channel.Caller{TLS: true, Identity: testkit.Must(metapb.ParseIdentity("node:a"))}, "ListNodes"), "node:a may not call")
}

func TestLockoutEndsStreamsAndConnections(t *testing.T) {
	t.Parallel()
	w := newGuardedWorld(t)
	revoked, plain := runningWatch(t, w.as("node:a")), runningWatch(t, w.dialWith(nil))
	w.policy.Change(func(s *tlstest.IdentitySettings) { s.Revoked = "node:a" })
	wantDenied(t, revoked(), "node:a was revoked")
	w.policy.Change(func(s *tlstest.IdentitySettings) { s.Mode = metapb.TLSMode_TLS_REQUIRED })
	wantDenied(t, plain(), "this cluster requires TLS")
	w.awaitPlain(0) // the world's own client is idle
}

func TestStrangersAreBounded(t *testing.T) {
	t.Parallel()
	w := newGuardedWorld(t)
	stranger := func() metapb.MetadataClient {
		conn := testkit.Must(grpc.NewClient(w.address(), append(client.DialOptions(), client.WithTLS(certified("")))...))
		t.Cleanup(func() { _ = conn.Close() })
		return metapb.NewMetadataClient(conn)
	}
	c := stranger()
	for i := range strangerCalls + 1 {
		if _, err := c.Enroll(t.Context(), &metapb.EnrollRequest{}); strings.Contains(fmt.Sprint(err), "is limited to") != (i == strangerCalls) {
			t.Errorf("call %d: %v", i, err)
		}
	}
	_, err := stranger().Enroll(t.Context(), &metapb.EnrollRequest{PublicKey: make([]byte, strangerBytes)})
	if !errors.Is(metapb.FromStatus(err), block.ErrUnavailable) {
		t.Errorf("a large request did not end the connection: %v", err)
	}
}

// The limit of calls per connection says nothing about the caller, so it must never become the
// outcome of an enrollment that is retried until its deadline.
func TestCallLimitIsNoRefusal(t *testing.T) {
	t.Parallel()
	w := newGuardedWorld(t)
	c := testkit.Must(channel.New(w.address(), certified(""), client.DialOptions()...))
	defer c.Close()
	for i := range 3 * strangerCalls {
		_, err := metapb.NewMetadataClient(c).Enroll(t.Context(), &metapb.EnrollRequest{})
		if !errors.Is(metapb.FromStatus(err), block.ErrInvalid) {
			t.Errorf("call %d did not reach the handler: %v", i, err)
		}
	}
}

func TestClientTurnsToTLSWithoutFailingCalls(t *testing.T) {
	t.Parallel()
	entered, released := make(chan struct{}, 1), make(chan struct{})
	release := sync.OnceFunc(func() { close(released) })
	defer release()
	w := newGuardedWorld(t, func(c *Config) {
		c.HandOver = func(ctx context.Context, _ block.VolumeID, _ string) error {
			entered <- struct{}{}
			<-released
			return ctx.Err()
		}
	})
	policy := tlstest.NewIdentityPolicy(metapb.TLSMode_TLS_PREPARING, "server:n2")
	busy, watch := w.dialWith(policy), runningWatch(t, w.dialWith(policy))
	done := make(chan error, 1)
	go func() { done <- errorOf(busy.HandOver(t.Context(), &metapb.HandOverRequest{VolumeId: proc})) }()
	<-entered

	policy.Change(func(s *tlstest.IdentitySettings) { s.Mode = metapb.TLSMode_TLS_OPTIONAL })
	if err := watch(); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("the watch cannot resume after %v", err)
	}
	wantDenied(t, errorOf(busy.RotateCA(t.Context(), &metapb.RotateCARequest{})), "the role of server:n2")
	release()
	if err := <-done; err != nil || len(entered) > 0 {
		t.Errorf("the call in progress failed or was repeated: %v", err)
	}
	w.awaitPlain(1) // the world's own client
}

func TestClientRecoversFromRefusals(t *testing.T) {
	t.Parallel()
	stale, current, policy := newGuardedWorld(t), newGuardedWorld(t), certified("admin:a")
	list := func(c *client.Client) error { return errorOf(c.ListNodes(t.Context(), &metapb.ListNodesRequest{})) }
	both := func() *client.Client {
		c := testkit.Must(client.Dial([]string{stale.address(), current.address()}, client.WithTLS(policy)))
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	single := stale.dialWith(policy)
	testkit.Check(t, list(single))
	stale.policy.Change(func(s *tlstest.IdentitySettings) { s.Revoked = "admin:a" })
	if err := list(both()); err != nil {
		t.Errorf("the other server was not tried: %v", err)
	}
	runningWatch(t, both())
	current.stop()
	wantDenied(t, list(both()), "admin:a was revoked")

	policy.Change(func(s *tlstest.IdentitySettings) { s.Own = "admin:renewed" })
	if err := list(single); err != nil {
		t.Errorf("the new certificate was not used: %v", err)
	}

	// These calls have no deadline.
	policy.Change(func(s *tlstest.IdentitySettings) { s.Revoked = "server:n1" })
	wantDenied(t, list(both()), "server:n1 was revoked")
	wantDenied(t, list(guardedWorld{world: newWorld(t)}.as("admin:a")), "does not speak TLS")
}
