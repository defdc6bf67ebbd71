package member

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
)

// The released ways to start an operation behind a link; see primary.Poster and primary.SyncPoster.
type (
	poster interface {
		Base
		connection
		Post(io *block.IO, c block.Completion)
	}
	syncPoster interface {
		poster
		PostSync(g block.Generation, c block.Completion)
		ChainsSyncs() bool
		PostThenSync(io *block.IO, written, synced block.Completion)
	}
)

// posts is the Starter of a remote replica that has only those ways.
type posts struct {
	poster
	syncs syncPoster // nil if it cannot post syncs
}

func postsOf(p poster) posts {
	syncs, _ := p.(syncPoster)
	return posts{p, syncs}
}

func (p posts) chainsSyncs() bool { return p.syncs != nil && p.syncs.ChainsSyncs() }

// Start implements Starter.
func (p posts) Start(r iosched.Request, _ *iosched.Batch) {
	switch {
	case r.Synced != nil:
		p.syncs.PostThenSync(r.IO, r.Done, r.Synced)
	case r.IO.Op != block.OpFlush:
		p.Post(r.IO, r.Done)
	case p.syncs != nil:
		p.syncs.PostSync(r.IO.Generation, r.Done)
	default:
		go p.sync(r)
	}
}

func (p posts) sync(r iosched.Request) {
	r.Done.Complete(p.Sync(r.Context, r.IO.Generation))
	r.Done.Settle()
}
