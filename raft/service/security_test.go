package service

import (
	"bytes"
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestBootstrapCommitsTheStoredState(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	if got := w.view().Security(); !proto.Equal(got, w.authority.bootstrap) {
		t.Errorf("committed %v", got)
	}
	if mode := w.service.security.NewestTrust(metadata.New().View()).GetMode(); mode != metapb.TLSMode_TLS_REQUIRED {
		t.Errorf("before the first command the mode is %v", mode)
	}
	w.createToken()
	shown := testkit.Must(w.service.GetTLS(w.admin, nil)).Security
	if shown.Credentials[0].SealedCaKey != nil || shown.Tokens[0].Digest != nil || w.key("n1").SealedCaKey == nil {
		t.Errorf("GetTLS returned %v", shown)
	}
}

func TestSwitchToTLS(t *testing.T) {
	t.Parallel() // it waits for a server that is behind
	w := newTLSWorld(t, metapb.TLSMode_TLS_OFF)
	n2 := w.startFakeServer()
	enable, require := &metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_OPTIONAL.Enum()}, &metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_REQUIRED.Enum()}
	w.refused(w.configure(require), block.ErrPrecondition, "gabion tls enable")
	w.ok(w.join(n2.node))
	w.after(time.Minute)
	w.refused(w.configure(enable), block.ErrUnavailable, `"n2" (it is down)`)

	w.ok(w.join(n2.node))
	n2.ahead.Store(-1)
	w.ok(w.configure(enable))
	w.after(0)
	w.warns("TLS is not in use yet")
	n2.ahead.Store(0)
	w.after(0)
	w.warns("TLS is optional")
	w.unchangedBy(func() { w.ok(w.configure(enable)) })

	w.after(time.Minute)
	w.refused(w.configure(require), block.ErrUnavailable, "--force")
	w.ok(w.join(n2.node))
	w.ok(w.configure(&metapb.ConfigureTLSRequest{PlainNbd: new(true)}))
	n2.ahead.Store(1)
	w.refused(w.configure(require), block.ErrUnavailable, "copy tls/security.pb")
	n2.ahead.Store(0)
	n2.plain.Store(int32(metapb.PlainConnections_REPLICA))
	w.refused(w.configure(require), block.ErrInUse, `replica port of node "n2" (from 192.0.2.1)`)
	n2.plain.Store(int32(metapb.PlainConnections_NBD))
	w.ok(w.configure(require))
	w.refused(w.configure(&metapb.ConfigureTLSRequest{PlainNbd: new(false)}), block.ErrInUse, "nbd port")
	w.ok(w.configure(&metapb.ConfigureTLSRequest{PlainNbd: new(false), Force: true}))

	w.refused(errorOf(w.service.ConfigureTLS(t.Context(), enable)), block.ErrPermission, "requires TLS")
	w.refused(w.configure(&metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_OFF.Enum()}), block.ErrInvalid, "not to off")
	w.refused(w.configure(&metapb.ConfigureTLSRequest{CertificateLifetime: new(int64(1))}), block.ErrInvalid, "5s")
}

func TestServerEnrollment(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	w.createToken()
	w.ok(w.enroll(byToken("server:n2", "failed join")))
	w.ok(w.enroll(byToken("server:n2", "n2")))
	w.ok(w.join(node("n2")))
	w.unchangedBy(func() {
		w.createToken()
		w.ok(w.enroll(byToken("server:n2", "n2")))
	})
	resealed, replaced := byToken("server:n2", "n2"), byToken("server:n2", "new")
	resealed.SealingKey = []byte("other")
	w.refused(w.enroll(resealed), block.ErrExists, "sealing key")
	w.refused(w.enroll(replaced), block.ErrInUse, "gabion node readmit n2")
	replaced.Directory = "directory of n2"
	w.refused(w.enroll(replaced), block.ErrUnavailable, "is up")
	w.after(time.Minute)
	w.ok(w.enroll(replaced))

	w.ok(w.enroll(byToken("server:n3", "never joins")))
	w.clock.pass(joinWindow)
	w.refused(w.enroll(byToken("server:n4", "n4")), block.ErrPermission, "expired")
	w.after(0)
	if s := w.view().Security(); len(s.Tokens) > 0 || len(s.Credentials) != 2 || w.key("new") == nil {
		t.Errorf("after the join window: %v", s)
	}

	testkit.Must(w.service.RemoveNode(w.admin, &metapb.RemoveNodeRequest{Name: "n2"}))
	pod := byKubernetes("server:n2", "pod", "server:n2")
	testkit.Must(w.service.RevokeCredential(w.admin, &metapb.RevokeCredentialRequest{Identity: pod.Identity}))
	w.refused(w.enroll(pod), block.ErrPermission, "gabion credentials revoke server:n2 --undo")
	testkit.Must(w.service.RevokeCredential(w.admin, &metapb.RevokeCredentialRequest{Identity: pod.Identity, Undo: true}))
	w.ok(w.enroll(pod))
}

func TestEnrollWithoutProofIsCheap(t *testing.T) {
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	w.authority.meanwhile = func() { t.Error("the CA key was used") }
	index, bare := w.index(), byKubernetes("server:n2", "n2", "")
	w.refused(w.enroll(nil), block.ErrInvalid, "must be ROLE:NAME")
	w.refused(w.enroll(bare), block.ErrPermission, "anonymous cannot enroll")
	w.refused(errorOf(w.service.Enroll(w.caller("node:n2"), bare)), block.ErrPermission, "node:n2 cannot enroll")
	w.refused(w.enroll(byToken("server:n2", "n2")), block.ErrPermission, "join token")
	w.refused(w.enroll(byToken("admin:a", "a")), block.ErrPermission, "only with a Kubernetes token")
	w.refused(w.enroll(byKubernetes("node:a", "a", "node:b")), block.ErrPermission, "")
	w.refused(w.enroll(byKubernetes("node:a", "a", strings.Repeat("x", maxKubernetesToken+1))), block.ErrInvalid, "at most")

	var slow sync.WaitGroup
	ctx, cancel := context.WithCancel(w.caller(""))
	for range maxReviews {
		slow.Go(func() { w.service.Enroll(ctx, byKubernetes("node:a", "a", "slow")) })
		<-w.reviewer.blocked
	}
	brief, stop := context.WithTimeout(w.caller(""), 10*time.Millisecond)
	defer stop()
	_, err := w.service.Enroll(brief, byKubernetes("node:a", "a", "node:a"))
	cancel()
	slow.Wait()
	w.refused(err, block.ErrUnavailable, "try again")
	if w.index() != index {
		t.Error("a refusal wrote a log entry")
	}
}

func TestEnrollRacesWithARotation(t *testing.T) {
	t.Parallel()
	for _, identity := range []string{"server:n2", "node:a"} {
		w, in := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED), byKubernetes(identity, "key", identity)
		w.authority.meanwhile = func() { w.ok(w.rotate(false)) }
		w.refused(w.enroll(in), block.ErrUnavailable, "CA changed")
		w.ok(w.enroll(in))
	}
}

func TestRenewalCommitsOnlyChanges(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	stored := w.issue("node:a", time.Hour)
	w.unchangedBy(func() {
		unregistered := w.view().Security().Trust.Ca
		for _, certificate := range [][]byte{stored, nil, unregistered} {
			if w.renew("node:a", certificate) != nil {
				t.Error("renewed a certificate that was not due")
			}
		}
	})
	w.after(40 * time.Minute)
	w.refused(errorOf(w.service.RenewCredential(w.caller("node:b"), &metapb.RenewCredentialRequest{Certificate: stored})), block.ErrPermission, "node:a")
	if w.renew("node:a", stored) == nil || w.key("node:a").ExpiresAt != w.clock.Now().Add(time.Hour).UnixNano() {
		t.Fatalf("after a renewal: %v", w.key("node:a"))
	}
	w.after(time.Minute)
	w.unchangedBy(func() { w.renew("node:a", stored) }) // the client failed to store it

	w.authority.meanwhile = func() {
		testkit.Must(w.service.RevokeCredential(w.admin, &metapb.RevokeCredentialRequest{Identity: w.key("node:a").Identity}))
	}
	w.refused(errorOf(w.service.RenewCredential(w.caller("node:a"), &metapb.RenewCredentialRequest{Certificate: stored})), block.ErrPermission, "not registered")
}

func TestExpiredKeysOutliveTheirAttachments(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_OFF)
	testkit.Must(w.service.ReportDisks(w.admin, &metapb.ReportDisksRequest{Node: "n1", Disks: []*metapb.Disk{disk(1, 100*gib)}}))
	w.create("v", gib)
	w.attach("v", "busy")
	w.ok(w.configure(&metapb.ConfigureTLSRequest{Mode: metapb.TLSMode_TLS_OPTIONAL.Enum()}))
	w.after(0)
	w.issue("node:busy", time.Hour)
	renewal := &metapb.RenewCredentialRequest{Certificate: w.issue("node:idle", time.Hour)}
	w.unchangedBy(func() { w.after(expiredKeyRetention) })
	w.refused(errorOf(w.service.RenewCredential(w.caller("node:idle"), renewal)), block.ErrPermission, "expired")
	if w.after(time.Hour); w.key("node:idle") != nil || w.key("node:busy") == nil {
		t.Errorf("left: %v", w.view().Security().Credentials)
	}
}

func TestForcedRotationEndsRenewals(t *testing.T) {
	t.Parallel()
	w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
	late, prompt := w.issue("admin:late", 0), w.issue("admin:prompt", 0)
	w.ok(w.rotate(true))
	unconfirmed := w.renew("admin:prompt", prompt)
	w.after(0)
	w.after(rotationGrace)
	w.refused(errorOf(w.service.RenewCredential(w.caller("admin:late"), &metapb.RenewCredentialRequest{Certificate: late})), block.ErrPermission, "was replaced")
	if w.renew("admin:prompt", unconfirmed); w.key("admin:prompt").ExpiresAt <= w.clock.Now().UnixNano() {
		t.Error("a client with a certificate of the new CA counts as expired")
	}
}

func TestWhatARotationWaitsFor(t *testing.T) {
	t.Parallel()
	// Each case prepares an obstacle, and returns the function that removes it.
	for name, prepare := range map[string]func(*tlsWorld) func(){
		"a client confirms": func(w *tlsWorld) func() {
			old := w.issue("admin:b", 0)
			return func() {
				fresh := w.renew("admin:b", old)
				w.after(rotationOverdue)
				w.warns("waits for admin:b")
				w.renew("admin:b", fresh)
			}
		},
		"a client expires": func(w *tlsWorld) func() {
			w.issue("admin:b", time.Hour)
			return func() { w.clock.pass(time.Hour) }
		},
		"an admin forces it": func(w *tlsWorld) func() {
			w.issue("admin:b", 0)
			return func() { w.ok(w.rotate(true)) }
		},
		"a Kubernetes node stays away": func(w *tlsWorld) func() {
			w.ok(w.enroll(byKubernetes("node:a", "a", "node:a")))
			return func() { w.clock.pass(kubernetesWait) }
		},
		"a server is removed": func(w *tlsWorld) func() {
			w.ok(w.enroll(byToken("server:n2", "n2")))
			w.ok(w.join(node("n2")))
			return func() {
				w.ok(w.rotate(true))
				w.after(0)
				w.after(rotationOverdue)
				w.warns("waits for a server")
				testkit.Must(w.service.RemoveNode(w.admin, &metapb.RemoveNodeRequest{Name: "n2"}))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newTLSWorld(t, metapb.TLSMode_TLS_REQUIRED)
			w.createToken()
			w.ok(w.enroll(byToken("server:n3", "never joins")))
			resolve, request := prepare(w), &metapb.RotateCARequest{Ca: w.view().Security().Trust.Ca}
			trust := testkit.Must(w.service.RotateCA(w.admin, request))
			w.unchangedBy(func() {
				testkit.Must(w.service.RotateCA(w.admin, request))
				w.refused(w.rotate(false), block.ErrPrecondition, "has not finished")
				w.after(0)
				w.after(time.Minute)
			})
			resolve()
			w.after(0)
			w.unchangedBy(func() { w.after(rotationGrace - 1) })
			w.after(1)
			if v := w.view(); v.RotatingCA() || w.key("never joins") != nil || !bytes.Equal(w.key("n1").SealedCaKey, sha256Of(trust.Ca)) {
				t.Errorf("after the rotation: %v", v.Security())
			}
			if left := access.AwaitedClients(w.view().Security(), w.clock.Now()); left != nil {
				t.Errorf("%v would delay the next rotation", left)
			}
		})
	}
}
