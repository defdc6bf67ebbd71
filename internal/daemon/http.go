package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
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
