package cli

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// hungKernel is a kernel whose nbd driver is hung. Check blocks until it receives from answer.
type hungKernel struct {
	kernel.Kernel
	checks atomic.Int32
	answer chan error
}

func (s *hungKernel) Check() ([]string, error) {
	s.checks.Add(1)
	return []string{"load it otherwise"}, <-s.answer
}

// With a hung nbd driver, the plugin still starts, reconnects devices and passes its probes,
// because a restart would not help. At most one check is pending, however often it is probed.
func TestPluginOfAStuckMachine(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	v := b.volume("v", "here")
	b.device("v", "here")
	s := &hungKernel{Kernel: b.fake, answer: make(chan error)}
	c := pluginFlags(t, "--node=here", "--state="+b.state)
	c.Machine = plugin.Machine{Kernel: s, Dialer: b.fake}
	p := runPlugin(t, c, fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata))
	b.nbd.Kill()
	b.nbd.Serve()
	for begin := time.Now(); b.fake.Established() == 0; time.Sleep(10 * time.Millisecond) {
		if time.Since(begin) > 20*time.Second {
			t.Fatalf("%v is not connected again\n%s", v.Volume, p.log.String())
		}
	}
	for range 3 {
		begin := time.Now()
		if err := p.Probe(t.Context()); err != nil || time.Since(begin) > time.Second {
			t.Errorf("a probe after %v: %v", time.Since(begin), err)
		}
	}
	if n := s.checks.Load(); n != 1 || !strings.Contains(p.log.String(), "the nbd driver does not answer") {
		t.Errorf("%d checks\n%s", n, p.log.String())
	}
	s.answer <- fmt.Errorf("%w: no driver", block.ErrPrecondition)
	for range 2 { // the next check blocks again, so the previous result is returned
		if err := p.Probe(t.Context()); !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("a probe: %v", err)
		}
	}
	close(s.answer)
	if err := p.Probe(t.Context()); err != nil {
		t.Errorf("a probe: %v", err)
	}
	if n := strings.Count(p.log.String(), "load it otherwise"); n != 1 {
		t.Errorf("the advice is given %d times", n)
	}
	p.end()
	if err := <-p.done; err != nil {
		t.Error(err)
	}
	if code, _, errs := b.run("detach", "v", "--state", b.state); code != 0 {
		t.Error(errs)
	}
}
