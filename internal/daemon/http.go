package daemon

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/socket"
)

// HTTPConfig configures the operator's HTTP endpoint. Its functions are called from many
// goroutines.
type HTTPConfig struct {
	Metrics prometheus.Gatherer
	// Ready returns nil if the server is serving, and otherwise the reason. It must not block.
	Ready func() error
	// Faults are the rules of a server that was started with --fault-injection; nil disables
	// /faults.
	Faults *fault.Set
	// OpenProfiles serves profiles to every local user. Fault injection trusts those users anyway.
	OpenProfiles bool
	Log          *slog.Logger
}

// HTTP serves /metrics, /healthz, /readyz and, to this machine only,
// /debug/pprof/ and /faults. Profiles, and names in the metrics, need credentials: see Authenticate.
type HTTP struct {
	server http.Server
	done   chan error
	access atomic.Pointer[httpAccess]
}

// NewHTTP returns a server that Start starts.
func NewHTTP(c HTTPConfig) *HTTP {
	h := &HTTP{done: make(chan error, 1)}
	options := promhttp.HandlerOpts{
		ErrorLog:            slog.NewLogLogger(c.Log.Handler(), slog.LevelWarn),
		MaxRequestsInFlight: 4,
		Timeout:             30 * time.Second,
	}
	named, unnamed := promhttp.HandlerFor(c.Metrics, options), promhttp.HandlerFor(withoutNames(c.Metrics), options)
	mux := http.NewServeMux()
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) {
		if h.refusal(r) == nil {
			named.ServeHTTP(w, r)
		} else { // also with expired credentials, so that the alerts keep working
			unnamed.ServeHTTP(w, r)
		}
	})
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := c.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	})
	mux.Handle("/faults", localOnly(faultHandler(c.Faults, c.Log)))
	for name, profile := range map[string]http.HandlerFunc{
		"": pprof.Index, "cmdline": pprof.Cmdline, "profile": pprof.Profile, "symbol": pprof.Symbol, "trace": pprof.Trace,
	} {
		mux.Handle("GET /debug/pprof/"+name, localOnly(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if err := h.refusal(r); err != nil && !c.OpenProfiles {
				http.Error(w, err.Error(), http.StatusForbidden)
				return
			}
			profile(w, r)
		})))
	}
	h.server = http.Server{
		Handler:           mux,
		ConnContext:       withConn,
		ReadHeaderTimeout: 5 * time.Second,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    16 << 10,
		// Malformed requests from arbitrary clients are routine, so log them at debug level.
		ErrorLog: slog.NewLogLogger(c.Log.Handler(), slog.LevelDebug),
	}
	return h
}

// Start serves l until Stop. failed is called if serving ends for another reason.
func (h *HTTP) Start(l net.Listener, failed func(error)) {
	go func() {
		err := h.server.Serve(dualListener{l, h})
		if !errors.Is(err, http.ErrServerClosed) {
			failed(fmt.Errorf("%w: http listener: %v", block.ErrIO, err))
		}
		h.done <- err
	}()
}

// Stop lets requests finish until ctx ends, aborts the rest, and waits for Start's goroutine.
func (h *HTTP) Stop(ctx context.Context) error {
	err := h.server.Shutdown(ctx)
	if err != nil { // a profile may run for longer than the grace time
		err = h.server.Close()
	}
	<-h.done
	return err
}

// localOnly rejects remote clients, because profiles expose memory and faults disrupt service.
func localOnly(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host, _, err := net.SplitHostPort(r.RemoteAddr)
		if err != nil || !IsLoopback(host) {
			http.Error(w, r.URL.Path+" is served to this machine only: connect through the loopback address", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

type httpAccess struct {
	config func() *tls.Config
	admit  func(*tls.ConnectionState) error
}

// Authenticate makes the port accept TLS as well as plain HTTP, while config returns a
// configuration. For each request, admit decides whether the client gets profiles, and names in the
// metrics. The state of a plain connection is nil. Before this call, no client is admitted.
func (h *HTTP) Authenticate(config func() *tls.Config, admit func(*tls.ConnectionState) error) {
	h.access.Store(&httpAccess{config, admit})
}

// refusal returns why a request gets neither names nor profiles.
func (h *HTTP) refusal(r *http.Request) error {
	access := h.access.Load()
	if access == nil {
		return fmt.Errorf("%w: this process cannot check credentials", block.ErrPermission)
	}
	if c, ok := r.Context().Value(connKey{}).(*dualConn); ok {
		if secured, ok := c.stream.(*tls.Conn); ok {
			return access.admit(new(secured.ConnectionState()))
		}
	}
	return access.admit(nil)
}

// withoutNames replaces each name that a user chose for a volume by the volume's id. It keeps the
// series and their labels, so that queries that join on them still have results.
func withoutNames(all prometheus.Gatherer) prometheus.GathererFunc {
	return func() ([]*dto.MetricFamily, error) {
		families, err := all.Gather()
		for _, family := range families {
			for _, m := range family.GetMetric() {
				if slices.ContainsFunc(m.GetLabel(), isName) {
					m.Label = replaceNames(m.GetLabel())
				}
			}
		}
		return families, err
	}
}

func isName(l *dto.LabelPair) bool {
	return l.GetName() == "volume" || l.GetName() == "claim" || l.GetName() == "claim_namespace"
}

// replaceNames returns a copy, because a collector may use its labels for the next scrape too.
func replaceNames(labels []*dto.LabelPair) []*dto.LabelPair {
	var id string
	for _, l := range labels {
		if l.GetName() == "volume_id" {
			id = l.GetValue()
		}
	}
	labels = slices.Clone(labels)
	for i, l := range labels {
		if isName(l) {
			labels[i] = &dto.LabelPair{Name: l.Name, Value: &id}
		}
	}
	return labels
}

type connKey struct{}

func withConn(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// dualListener accepts plain and TLS connections on one port.
type dualListener struct {
	net.Listener
	http *HTTP
}

func (l dualListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &dualConn{Conn: c, http: l.http, stream: c}, nil
}

// dualConn chooses its protocol in the first Read, so that a silent client cannot block Accept.
// The HTTP server sets a deadline for that Read, and starts no other call before it returns.
type dualConn struct {
	net.Conn
	http   *HTTP
	stream net.Conn
	chosen bool
}

func (c *dualConn) Read(p []byte) (int, error) {
	if !c.chosen {
		asked, err := socket.StartsTLS(c.Conn) // no HTTP request starts like a handshake
		if err != nil {
			return 0, err
		}
		c.chosen = true
		if access := c.http.access.Load(); access != nil && asked {
			if config := access.config(); config != nil {
				c.stream = tls.Server(c.stream, config)
			}
		}
	}
	return c.stream.Read(p)
}

func (c *dualConn) Write(p []byte) (int, error) { return c.stream.Write(p) }

// faultRule is the HTTP API's form of fault.Rule. GET returns an array of them, and POST takes one.
type faultRule struct {
	Point string   `json:"point"`
	Match string   `json:"match,omitempty"`
	Delay duration `json:"delay,omitzero"`
	Hold  bool     `json:"hold,omitempty"`
	Error string   `json:"error,omitempty"`
	Count int      `json:"count,omitempty"`
	Hits  int      `json:"hits"` // GET only
}

// duration is "500ms" in JSON.
type duration time.Duration

func (d duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

func (d *duration) UnmarshalText(b []byte) error {
	v, err := time.ParseDuration(string(b))
	if err != nil {
		return fmt.Errorf("%w: delay %.40q: write it as 500ms or 2s", block.ErrInvalid, b)
	}
	*d = duration(v)
	return nil
}

// faultHandler lists (GET), arms (POST) and clears (DELETE, all or ?point=NAME) rules.
func faultHandler(faults *fault.Set, log *slog.Logger) http.Handler {
	if faults == nil {
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, "fault injection is disabled: start the server with --fault-injection", http.StatusForbidden)
		})
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /faults", func(w http.ResponseWriter, _ *http.Request) {
		rules := []faultRule{}
		for _, s := range faults.Rules() {
			rules = append(rules, faultRule{s.Point, s.Match, duration(s.Delay), s.Hold, s.Error, s.Count, s.Hits})
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(rules) // fails only if the client left
	})
	mux.HandleFunc("POST /faults", func(w http.ResponseWriter, r *http.Request) {
		rule, err := decodeFault(http.MaxBytesReader(w, r.Body, 64<<10))
		if err == nil {
			err = faults.Arm(rule)
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		log.Warn("fault armed", "point", rule.Point, "match", rule.Match, "delay", rule.Delay, "hold", rule.Hold, "error", rule.Error, "count", rule.Count)
		w.WriteHeader(http.StatusNoContent)
	})
	mux.HandleFunc("DELETE /faults", func(w http.ResponseWriter, r *http.Request) {
		point := r.URL.Query().Get("point")
		faults.Clear(point)
		log.Warn("faults cleared", "point", point)
		w.WriteHeader(http.StatusNoContent)
	})
	return mux
}

func decodeFault(body io.Reader) (fault.Rule, error) {
	d := json.NewDecoder(body)
	d.DisallowUnknownFields()
	var r faultRule
	if err := d.Decode(&r); err != nil {
		if errors.Is(err, block.ErrInvalid) {
			return fault.Rule{}, err
		}
		return fault.Rule{}, fmt.Errorf(`%w: a fault is JSON such as {"point":"disk.sync","error":"io","delay":"500ms","count":1}: %v`, block.ErrInvalid, err)
	}
	return fault.Rule{Point: r.Point, Match: r.Match, Delay: time.Duration(r.Delay), Hold: r.Hold, Error: r.Error, Count: r.Count}, nil
}
