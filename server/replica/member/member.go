// Package member gives a primary and a link's server one complete view of a replica.
//
// The released interfaces of a replica cannot grow, so later abilities are optional methods. Of is the
// only code that looks for them. The package is outside server so that the simulator can import it.
package member

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
)

// Starter starts the reads, writes and syncs of a replica.
type Starter interface {
	// Start starts an operation, at the latest when its batch runs. in may be nil. It never waits.
	// Several completions of a replica may share the Settle of the last one.
	Start(r iosched.Request, in *iosched.Batch)
}

// native is a replica with a Start of its own.
type native interface {
	Starter
	// Self returns its receiver. This reveals a type that only embeds a native replica: the inherited
	// Start would bypass the methods that the type overrides.
	Self() Base
}

// Replica is a replica with all optional methods. Those that it lacks return ErrUnsupported, or
// report that there is nothing to report.
type Replica struct {
	Base
	Starter

	verifier
	fetcher
	filler
	offerer
	comparer
	layoutKeeper
	stampKeeper
	expirer

	identified
	quickReserver
	congestible
	probed
	sharer
	connection

	// Remote says that the replica is behind a link. Its Close waits for the link's goroutines.
	Remote bool
	// ChainsSyncs says that a Request may have Synced.
	ChainsSyncs bool
	// KeepsLayouts says that the replica, and the server that it is on, store layout records.
	KeepsLayouts bool
	// Fills says that Fill and IsHole exist. An older server may still refuse them.
	Fills bool
}

// Local and Linked have all that Of looks for in a replica on this server and behind a link. Assert
// them at compile time: after a change of signature, a feature would silently be off.
type (
	Local interface {
		common
		offerer
		quickReserver
		probed
		abandoner
	}
	Linked interface {
		common
		syncPoster
		versioned
	}
	common interface {
		Base
		native
		verifier
		fetcher
		filler
		comparer
		layoutKeeper
		stampKeeper
		expirer
		identified
		congestible
		sharer
	}
)

// Of returns the complete view of a replica. If b already is one, Of returns it and does not
// allocate.
func Of(b Base) *Replica {
	if r, ok := b.(*Replica); ok {
		return r
	}
	r := withOptional(b)
	r.quickReserver = or[quickReserver](b, directReserver{b})
	p, remote := b.(poster)
	if !remote {
		return r.startLocally()
	}
	posts := postsOf(p)
	r.Remote, r.connection, r.ChainsSyncs, r.Starter = true, p, posts.chainsSyncs(), posts
	if n, ok := asNative(b); ok {
		r.Starter = n
	}
	return r
}

// OfLocal is Of for a link.Copy, which is used like a replica on this server whatever it is.
func OfLocal(b Base) *Replica { return withOptional(b).startLocally() }

// startLocally gives r the Start of a replica on this server, and returns r.
func (r *Replica) startLocally() *Replica {
	_, remote := r.Base.(poster)
	if n, ok := asNative(r.Base); ok && !remote {
		r.Starter = n
	} else {
		r.Starter = iosched.New(nil).Queue(r)
	}
	return r
}

// TryCommit is an ordinary TryPost. A replica that can do better has its own Start.
func (r *Replica) TryCommit(io *block.IO, c block.Completion) bool { return r.TryPost(io, c) }

// TrySync always leaves the sync to Sync.
func (*Replica) TrySync(block.Generation) bool { return false }

// withOptional returns the view of a local replica, without its Starter.
func withOptional(b Base) *Replica {
	none := absent{b}
	r := &Replica{
		Base:     b,
		verifier: or[verifier](b, none), fetcher: or[fetcher](b, none), filler: or[filler](b, none),
		offerer: or[offerer](b, none), comparer: or[comparer](b, none), expirer: or[expirer](b, none),
		layoutKeeper: or[layoutKeeper](b, none), stampKeeper: or[stampKeeper](b, none),
		identified: or[identified](b, none), quickReserver: or[quickReserver](b, none),
		congestible: or[congestible](b, none), probed: or[probed](b, none), sharer: or[sharer](b, none),
		connection:  local{or[abandoner](b, none)},
		ChainsSyncs: true,
	}
	_, r.Fills = b.(filler)
	_, r.KeepsLayouts = b.(layoutKeeper)
	if server, ok := b.(versioned); ok {
		r.KeepsLayouts = server.KeepsLayouts()
	}
	return r
}

// or returns b as a T if it is one, and otherwise the substitute.
func or[T comparable](b Base, substitute T) T {
	if t, ok := b.(T); ok {
		return t
	}
	return substitute
}

// asNative returns b if it has a Start of its own.
func asNative(b Base) (native, bool) {
	n, ok := b.(native)
	return n, ok && n.Self() == b
}

// directReserver stands in for the TryReserve of a primary.Member, by calling its Reserve.
type directReserver struct{ base Base }

func (r directReserver) TryReserve(io *block.IO) bool { return r.base.Reserve(io) == nil }
