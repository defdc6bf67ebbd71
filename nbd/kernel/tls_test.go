package kernel_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const keyLimit = 256 << 30

var (
	// From the metadata service, this sentinel would fail a device.
	errNoMode  = fmt.Errorf("%w: the mode is unknown", block.ErrNotFound)
	errExpired = fmt.Errorf("%w: the certificate has expired", block.ErrUnavailable)
)

func TestBusyDeviceFollowsThePolicy(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		r.set(tlsWorld{tls: true, busy: true})
		r.expect(0, r.perDevice())
		r.set(tlsWorld{plainNBD: true, busy: true})
		r.expect(r.perDevice(), 0)
		r.l.end(t, timer+slack)
	})
}

func TestDeviceSwitchesThroughARelay(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		r.two.Drop()
		r.attachment(r.v, another, oneHost)
		r.set(tlsWorld{tls: true})
		r.expect(0, r.perDevice())
		r.l.end(t, timer+slack)
	})
}

func TestDeviceOfAReleasedPluginSwitchesOnce(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		r.stop()
		path := filepath.Join(r.dir, r.records()[0])
		text, _ := os.ReadFile(path)
		os.WriteFile(path, regexp.MustCompile(`,\s*"key_limit": \d+`).ReplaceAll(text, nil), 0o600)
		r.set(tlsWorld{tls: true})
		r.restart()
		r.expect(0, r.perDevice())
		r.expectOpen(r.sockets(true)[0], settleTime, true)
		r.l.end(t, slack)
	})
}

func TestWorkingDeviceWaitsUntilTLSWorks(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		r.set(tlsWorld{tls: true, refusal: errExpired})
		r.expectOpen(r.sockets(false)[0], settleTime, true)
		r.one.CloseOne(r.v)
		r.expectWaiting("expired")
		r.set(tlsWorld{tls: true})
		r.expect(0, r.perDevice())
		r.l.end(t, settleTime+slack)
	})
}

func TestTLSDeviceNeitherFailsNorDowngrades(t *testing.T) {
	for name, c := range map[string]struct {
		world    tlsWorld
		noPolicy bool
		cause    string
	}{
		"no policy":      {noPolicy: true, cause: "--credentials"},
		"no credentials": {cause: "--credentials"},
		"unknown mode":   {world: tlsWorld{policyErr: errNoMode}, cause: "mode is unknown"},
		"expired":        {world: tlsWorld{tls: true, refusal: errExpired}, cause: "expired"},
		"ERR_POLICY":     {world: tlsWorld{tls: true, refusal: &client.RefusedError{Code: wire.RepErrPolicy, Text: "revoked"}}, cause: "revoked"},
	} {
		t.Run(name, func(t *testing.T) {
			tlsBubble(t, tlsWorld{tls: true}, func(t *testing.T, r *tlsRig) {
				r.set(c.world)
				r.restart(func(cfg *kernel.Config) {
					if c.noPolicy {
						cfg.TLS = nil
					}
				})
				r.two.Add(r.v)
				r.attachment(r.v, another, oneHost) // a new primary is no reason to give up sockets
				r.expectOpen(r.sockets(true)[0], 90*time.Second, true)
				r.one.Kill()
				r.expectWaiting(c.cause)
				r.set(tlsWorld{tls: true})
				r.restart()
				r.expect(0, r.perDevice())
				r.l.end(t, settleTime+slack)
			})
		})
	}
}

func TestOnlyPlainDevicesConnectWhileTheModeIsUnknown(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		r.set(tlsWorld{policyErr: errNoMode})
		r.restart()
		r.one.CloseOne(r.v)
		if _, err := r.m.Attach(t.Context(), r.volume().Volume, false); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("attaching another volume: %v", err)
		}
		r.expect(r.perDevice(), 0)
		r.l.end(t, timer+slack)

		r.stop()
		os.Remove(filepath.Join(r.dir, r.records()[0]))
		r.one.Kill()
		r.one.Serve()
		r.restart()
		r.expectWaiting("mode is unknown")
	})
}

func TestPlainNBDOutlivesARestartWithoutMetadata(t *testing.T) {
	tlsBubble(t, tlsWorld{plainNBD: true}, func(t *testing.T, r *tlsRig) {
		r.md.Away(true, false)
		r.set(tlsWorld{tls: true})
		r.restart()
		r.one.CloseOne(r.v)
		r.expect(r.perDevice(), 0)
		r.l.end(t, timer+slack)
	})
}

func TestAgingKeysAreReplacedAtAQuietMoment(t *testing.T) {
	tlsBubble(t, tlsWorld{tls: true}, func(t *testing.T, r *tlsRig) {
		id := r.sockets(true)[0]
		r.add(id, kernel.SocketInfo{Sent: keyLimit/2 - 1, Taken: keyLimit / 3})
		r.expectOpen(id, settleTime, true)
		r.set(tlsWorld{tls: true, busy: true})
		r.add(id, kernel.SocketInfo{Sent: keyLimit - 1})
		r.expectOpen(id, settleTime, true)
		r.set(tlsWorld{tls: true})
		r.expectOpen(id, settleTime, false)
		r.expect(0, r.perDevice())
		r.l.end(t, slack)
	})
}

func TestExhaustedKeysAreNotUsed(t *testing.T) {
	tlsBubble(t, tlsWorld{tls: true, busy: true}, func(t *testing.T, r *tlsRig) {
		for _, used := range []kernel.SocketInfo{{Sent: keyLimit}, {Taken: keyLimit}} {
			r.restart()
			r.expect(0, r.perDevice())
			id := r.sockets(true)[0]
			r.add(id, used)
			r.expectOpen(id, 3*time.Second, false)
		}
		r.l.end(t, timer+slack)
		r.set(tlsWorld{tls: true, refusal: errExpired})
		r.add(r.sockets(true)[0], kernel.SocketInfo{Sent: keyLimit})
		r.expectWaiting("expired")
	})
}

func TestPlainSocketsHaveNoKeyLimit(t *testing.T) {
	tlsBubble(t, tlsWorld{}, func(t *testing.T, r *tlsRig) {
		id := r.sockets(false)[0]
		r.add(id, kernel.SocketInfo{Sent: keyLimit})
		r.expectOpen(id, settleTime, true)
		r.l.end(t, slack)
	})
}

func TestIncompleteRecordIsNoStalledReceiver(t *testing.T) {
	bubble(t, withTLS(tlsWorld{tls: true}, func(t *testing.T, r *tlsRig) {
		r.l.end(t, slack)
		unread := func(bytes uint32, survives bool) {
			t.Helper()
			id := r.sockets(true)[0]
			r.add(id, kernel.SocketInfo{Untaken: bytes})
			r.set(tlsWorld{tls: true, busy: true})
			r.expectOpen(id, timer/2, survives)
			r.set(tlsWorld{tls: true})
			r.expect(0, 4)
		}
		unread(4000, true)
		unread(20000, false) // more than any record
	}))
}

func TestStalledReceiverUnderTLS(t *testing.T) {
	bubble(t, withTLS(tlsWorld{tls: true}, func(t *testing.T, r *tlsRig) {
		r.l.end(t, slack)
		r.Change(func() { r.Stalled = 1 })
		before := r.one.Sessions()
		r.one.CloseOne(r.v)
		testkit.Eventually(t, timer/2, "the stalled sockets are replaced", func() bool { return r.one.Sessions() == before+8 })
	}))
}
