// Package web serves the read-only page of `gabion ui`. See DESIGN.md.
package web

import (
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

//go:embed page
var assets embed.FS

// Config says what the page shows.
type Config struct {
	Cluster metapb.MetadataClient
	// If one of these is set, the page lists only the backups there.
	Backups backup.Target
	Target  string // the name of a target of the servers
}

// Serve serves the page on l until ctx ends.
func Serve(ctx context.Context, l *Listener, config Config) error {
	server := http.Server{
		Handler:           guard(l.passwordFile, requireSecret(l.secret, newHandler(ctx, config))),
		ReadHeaderTimeout: 5 * time.Second,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    64 << 10, // browsers send the cookies of every program on localhost
	}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("%w: serve the page: %v", block.ErrIO, err)
	}
	return nil
}

// site holds the caches that all tabs share.
type site struct {
	Config

	status    *cache[statusView]
	servers   *cache[serversView]
	traffic   *cache[trafficView]
	rebalance *cache[movesView]
	scrubs    *cache[[]taskView]
	events    *cache[[]eventView]
	volumes   *cache[[]*volumeRow]
	deleted   *cache[[]deletedRow]
	inventory *cache[inventory]
	groups    *cache[[]groupRow]

	details       *cacheSet[detailsView]
	volumeTraffic *cacheSet[trafficView]
	backups       *cacheSet[listing] // by target and volume
	catalogs      *cacheSet[listing] // by target
}

// newHandler returns the page and its endpoints. Reads end with ctx and not with their request,
// because other requests may be waiting for them.
func newHandler(ctx context.Context, config Config) http.Handler {
	s := &site{Config: config}
	s.status = newCache(ctx, paceLive, s.readStatus)
	s.servers = newCache(ctx, paceLive, (&serverReader{cluster: s.Cluster}).read)
	s.traffic = newCache(ctx, paceLive, s.trafficReader(""))
	s.rebalance = newCache(ctx, paceLive, s.readMoves)
	s.scrubs = newCache(ctx, paceListing, (&scrubReader{cluster: s.Cluster}).read)
	s.events = newCache(ctx, paceListing, s.eventsReader())
	s.groups = newCache(ctx, paceGroups, s.readGroups)
	s.volumes = newCache(ctx, paceListing, s.readVolumes)
	s.deleted = newCache(ctx, paceListing, s.readDeleted)
	s.inventory = newCache(ctx, paceInventory, s.readInventory)
	s.details = newCacheSet(ctx, paceLive, s.detailsReader)
	s.volumeTraffic = newCacheSet(ctx, paceLive, s.trafficReader)
	s.backups = newCacheSet(ctx, paceBackups, s.listingReader)
	s.catalogs = newCacheSet(ctx, paceCatalog, s.listingReader)

	mux := http.NewServeMux()
	mux.Handle("/api/status", whole(s.status.get))
	mux.Handle("/api/servers", whole(s.servers.get))
	mux.Handle("/api/activity", whole(s.activity))
	mux.Handle("/api/traffic", endpoint(s.serveTraffic))
	mux.Handle("/api/events", searched(s.events, func(e eventView) (string, string) { return e.text, e.VolumeID }))
	mux.Handle("/api/groups", searched(s.groups, func(g groupRow) (string, string) { return g.text, g.ID }))
	mux.Handle("/api/deleted", searched(s.deleted, func(v deletedRow) (string, string) { return v.text, v.ID }))
	mux.Handle("/api/backups", endpoint(s.serveCatalog))
	mux.Handle("/api/volumes", endpoint(s.serveVolumes))
	mux.Handle("/api/volumes/{id}", endpoint(s.serveDetails))
	mux.Handle("/api/volumes/{id}/backups", endpoint(s.serveBackups))
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		http.ServeFileFS(w, r, assets, path.Join("page", r.URL.Path))
	})
	return mux
}

// endpoint answers with the reading that f returns. An error of f means a malformed request.
func endpoint[T any](f func(*http.Request) (reading[T], error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		answer, err := f(r)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(answer) // it fails only if the browser has left
	}
}

// whole is an endpoint without parameters.
func whole[T any](f func() reading[T]) http.HandlerFunc {
	return endpoint(func(*http.Request) (reading[T], error) { return f(), nil })
}

const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// guard sets the security headers, and passes on only reads. They must have the password or, if
// there is none, be addressed to loopback.
func guard(passwordFile string, next http.Handler) http.HandlerFunc {
	if passwordFile != "" {
		next = requireLogin(passwordFile, next)
	}
	return func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentPolicy)
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("X-Frame-Options", "DENY")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-store")
		switch {
		case passwordFile == "" && !isLoopback((&url.URL{Host: r.Host}).Hostname()):
			http.Error(w, "this page is served only as localhost, 127.0.0.1 or [::1]", http.StatusForbidden)
		case r.Method != http.MethodGet && r.Method != http.MethodHead:
			h.Set("Allow", "GET, HEAD")
			http.Error(w, "this page is read-only", http.StatusMethodNotAllowed)
		default:
			next.ServeHTTP(w, r)
		}
	}
}

// head returns at most the first n elements.
func head[T any](list []T, n int) []T { return list[:min(n, len(list))] }

// word returns the name of an enumerated value, as the page shows it.
func word(value fmt.Stringer) string {
	if name := value.String(); !strings.HasSuffix(name, "_UNSPECIFIED") {
		return strings.ToLower(name)
	}
	return "unknown"
}
