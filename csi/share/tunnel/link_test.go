package tunnel

import (
	"bytes"
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func record(body string, head ...uint32) string {
	return string(words(lastFragment|uint32(4*len(head)+len(body)))) + string(words(head...)) + body
}

func call(id uint32, body string) string  { return record(body, id, kindCall, 2, 100003) }
func reply(id uint32, body string) string { return record(body, id, kindReply) }

// path is a connection whose two ends the test plays.
type path struct {
	kernel, server net.Conn
	links          *Links // of the process under test
}

// onEachPath runs a test for each place of a link. The released plugins copy bytes without parsing.
func onEachPath(t *testing.T, test func(*testing.T, path)) {
	for _, name := range []string{"local relay", "remote relay", "gateway", "gateway of a released relay"} {
		t.Run(name, func(t *testing.T) {
			l := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
			defer l.Close()
			e, r := newExporter(t, l.Addr().String()), newRelay(t, func() {})
			p, dial := path{links: r.links}, e.dial
			if name == "local relay" {
				dial = func(context.Context) (net.Conn, error) { return net.Dial("tcp", l.Addr().String()) }
			}
			if strings.HasPrefix(name, "gateway") {
				p.links = e.links
			}
			if r.Route("route", dial); strings.Contains(name, "released") {
				p.kernel = testkit.Must(dial(t.Context()))
				defer p.kernel.Close()
			} else {
				p.kernel = asKernel(t, r)
			}
			p.server = testkit.Must(l.Accept())
			defer p.server.Close()
			test(t, p)
		})
	}
}

func pass(t *testing.T, from, to net.Conn, data string) {
	t.Helper()
	written := make(chan struct{})
	go func() { defer close(written); io.WriteString(from, data) }()
	expect(t, to, data)
	<-written
}

func TestDrainDeliversOutstandingReplies(t *testing.T) {
	long := strings.Repeat("data", 1<<18)
	onEachPath(t, func(t *testing.T, p path) {
		second := call(2, long)
		pass(t, p.kernel, p.server, call(1, "mkdir")+second[:100])
		expired, cancel := context.WithCancel(t.Context())
		cancel()
		if n := p.links.Drain(expired); n != 2 {
			t.Fatalf("a drain that times out leaves %d calls", n)
		}
		pass(t, p.kernel, p.server, second[100:])
		io.WriteString(p.kernel, call(3, long)+call(4, "too late"))
		pass(t, p.server, p.kernel, reply(1, "made")+call(2, "a callback"))
		pass(t, p.kernel, p.server, reply(2, "to the callback"))
		io.WriteString(p.kernel, call(5, "too late"))
		pass(t, p.server, p.kernel, reply(2, long))
		expect(t, p.server, "")
		expect(t, p.kernel, "")
		p.kernel.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		if n := p.links.Drain(ctx); n != 0 || ctx.Err() != nil {
			t.Errorf("%d calls remain: %v", n, ctx.Err())
		}
	})
}

func TestLocalIOIsUnavailable(t *testing.T) {
	onEachPath(t, func(t *testing.T, p path) {
		first := reply(1, strings.Repeat("data", 50))
		pass(t, p.kernel, p.server, call(1, "read"))
		pass(t, p.server, p.kernel, first[:100])
		io.WriteString(p.kernel, call(2, "before")+record("uuid", 3, kindCall, 2, 400122, 1, 1)+call(4, "after"))
		expect(t, p.server, call(2, "before"))
		pass(t, p.server, p.kernel, first[100:]) // the refusal must not split this record
		expect(t, p.kernel, record("", 3, kindReply, 0, 0, 0, 1))
		expect(t, p.server, call(4, "after"))
	})
}

// A stream copies records unchanged, and drops the same ones however its input is split.
func FuzzStream(f *testing.F) {
	f.Add([]byte(call(1, "odd") + string(words(8, 2, 0, 0, lastFragment|4, 9)) + reply(3, "") + call(4, "cut")[:21]))
	f.Fuzz(func(t *testing.T, input []byte) {
		filter := func(from io.Reader, mask uint32) []byte {
			var out bytes.Buffer
			s := newStream(&out, from)
			for {
				if h, err := s.peek(); err != nil || s.advance(h.id&mask == 0) != nil {
					testkit.Check(t, s.flush())
					return out.Bytes()
				}
			}
		}
		if all := filter(bytes.NewReader(input), 0); !bytes.HasPrefix(input, all) {
			t.Errorf("the copy is %x", all)
		}
		whole, split := filter(bytes.NewReader(input), 1), filter(iotest.OneByteReader(bytes.NewReader(input)), 1)
		if !bytes.Equal(whole, split) {
			t.Errorf("one read gives %x, and many give %x", whole, split)
		}
	})
}
